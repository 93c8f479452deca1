"""Generated scenes with exact ground truth; see __main__.py."""

if "." in __name__:  # copied into a package of another project
    from ..common.vendored import use_common_beside

    use_common_beside(__name__)
