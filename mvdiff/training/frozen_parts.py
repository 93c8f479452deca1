"""Keeps the option `parts` consistent with the frozen components that a resumed run loads.

Such a run takes its VAE, image encoder and scheduler from its pipeline/ folder, not from `parts`.
"""

from common.config import Config
from common.run import Run
from common.zoo import hub

from ..weights import has_same_weights, part_file, parts_in


def keep_options(cfg: Config, run: Run) -> None:
    """On resume, resets ignored entries of `cfg.parts` to the values stored with the run.

    config.yaml then names the weights that are actually in use. Exception: if the user changes the
    weights of a run in the same workspace, the new entry stays, so that `Run` raises an error.
    """
    if not (run.resumed_folder and run.saved):
        return
    record = run.saved.record
    pipeline = run.resumed_folder.with_name("pipeline")
    for part in parts_in(pipeline):
        key = f"parts.{part}"
        named = cfg.parts[part]
        stored = record.options.get(key)
        if named in (None, stored):
            continue
        if run.is_new or (record.command or {}).get(key) == named:
            reason = f"the run keeps the {part} that it was trained with"
            run.log.text(f"WARNING: {key} has no effect because {reason}")
            cfg.parts[part] = stored
        elif part != "scheduler" and (stored is None or hub.is_name(stored)):  # known only by name
            is_a_copy = has_same_weights(part_file(named, part), part_file(pipeline, part))
            cfg.parts[part] = stored if is_a_copy else named
