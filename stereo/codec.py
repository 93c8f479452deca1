"""Backward compatibility: running this file runs `tools/data.py recode`.

Importing it provides the disparity encoders and decoders of formats/codes.py.
"""

if __name__ == "__main__":
    import runpy
    import sys

    sys.argv.insert(1, "recode")
    if __package__:
        runpy.run_module(f"{__package__}.tools.data", run_name="__main__", alter_sys=True)
    else:
        runpy.run_path(__file__.replace("codec.py", "tools/data.py"), run_name="__main__")
else:
    from .formats.codes import decode, decode_fsd, decode_pfm  # noqa: F401
    from .formats.codes import encode_fsd, encode_kitti, encode_pfm  # noqa: F401
