"""Keeps the first version's textures.py command and functions; see tools/data.py."""

if __name__ == "__main__":
    import runpy
    import sys

    sys.argv.insert(1, "textures")
    if __package__:
        runpy.run_module(f"{__package__}.tools.data", run_name="__main__", alter_sys=True)
    else:
        runpy.run_path(__file__.replace("textures.py", "tools/data.py"), run_name="__main__")
else:
    from .tools.data import noise, textured_pair  # noqa: F401
