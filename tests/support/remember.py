"""Results of slow functions of arrays, kept for later tests of the same process."""


def remembered(function):
    """The function, computed once for equal arguments. Callers must not change its results."""
    results = {}

    def describe(value):
        is_array = hasattr(value, "tobytes")
        return (value.shape, value.dtype, hash(value.tobytes())) if is_array else value

    def call(*arguments, **options):
        key = tuple(map(describe, (*arguments, *options, *options.values())))
        if key not in results:
            results[key] = function(*arguments, **options)
        return results[key]

    return call
