"""A resumed run keeps the frozen parts in its pipeline/, whatever `parts` names."""

from common.config import Config
from common.run import Run
from common.zoo import hub

from ..weights import has_same_weights, part_file, parts_in


def keep_options(cfg: Config, run: Run) -> None:
    """Give `cfg.parts` the run's own values where others are not loaded, so that config.yaml names
    what is in use. Other weights for the run in the same workspace are left for `Run` to refuse.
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
