"""Which samples a converter holds out for validation."""


def split(names: list[str], count: int) -> tuple[list[str], list[str]]:
    """(training, validation): so many of the samples FOLDER/NAME, or a few more, as whole folders
    from the end; of a single folder its last samples. ValueError where none would be left to train.
    """
    if count >= len(names):
        raise ValueError(f"--val {count}: there are only {len(names)} samples")
    folders = [name.rpartition("/")[0] for name in names]
    cut = len(names) - count
    if count and folders[0] != folders[cut]:
        cut = folders.index(folders[cut])
    elif count:
        print("WARNING: no whole folder can be held out: the last samples may resemble the others")
    return names[:cut], names[cut:]
