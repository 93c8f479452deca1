"""Backward compatibility: running this file runs `tools/data.py textures`.

Importing it provides the functions of tools/data.py that generate random textured stereo pairs.
"""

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
