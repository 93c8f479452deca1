"""Export a checkpoint in the official format: a file (model, global_step, epoch) and cfg.yaml.

python stereo/tools/convert.py -i workspace/stereo -o released/model.pth
python stereo/tools/convert.py -i workspace/stereo -o my_model/     to upload, with a model card
python stereo/tools/convert.py -i workspace/stereo -o shared/model.safetensors       for our scripts
python stereo/tools/convert.py -i workspace/stereo -o mine.safetensors --lora_only    LoRA adapter
python stereo/tools/convert.py -i model.pth --lora mine.safetensors -o merged/model.pth
"""

import sys
from importlib.util import spec_from_file_location
from pathlib import Path

if __spec__ is None or not __spec__.parent:  # a script: import from the folder above
    sys.path[0] = str(Path(__file__).resolve().parents[2])
    __package__ = f"{Path(__file__).resolve().parents[1].name}.tools"
    __spec__ = spec_from_file_location(f"{__package__}.convert", __file__)

import yaml

from common import config, dist
from common.files.disk import rename_unused
from common.tools import publish
from common.tools.publish import without_paths
from common.weights import find_weights

from ..model import FoundationStereo
from ..training.validation import MEASURES
from ..weights import PAGE, SETTINGS, arguments_of, file_of, lacks_range

_DEFAULTS = yaml.safe_load(yaml.safe_dump(FoundationStereo.__init__.__kwdefaults__))  # with lists
# The official code reads these from cfg.yaml and has no defaults for them
_SIZES = ("max_disp", "corr_levels", "corr_radius", "hidden_dims", "n_gru_layers")
_REQUIRED = {key: _DEFAULTS[key] for key in _SIZES} | {"n_downsample": 2, "mixed_precision": True}
# Keys copied from the input's cfg.yaml. The others describe its run and may contain local paths
_COPIED = (*_REQUIRED, "valid_iters", "low_memory", "corr_implementation", "slow_fast_gru")
# Arguments for which the official code supports only the default value
_FIXED = ("hidden_dims", "n_gru_layers", "volume_dim", "cnn_dims", "cnn_depths")
# Arguments that the official code reads from cfg.yaml, or that only affect training
_SAME = ("vit_size", "max_disp", "corr_levels", "corr_radius", "checkpointing", "bn_frozen")
_OVER_HEADS = "note: these weights attend over heads: use official code after commit b5de537"
_OVER_DISPARITIES = (
    "WARNING: these weights attend over disparities, like the published ones. Official code after"
    " commit b5de537 (25 June 2025) attends over heads and gives different results. Use that commit"
    " (it needs flash_attn and lacks the July 2025 changes to the ONNX export), or swap axes 1 and"
    " 2 of the queries, keys, values and output in its disparity transformer's attention, or train"
    " with --model.legacy_head_attention true"
)
_SYSTEM = publish.System(
    "stereo", "FoundationStereo", "disparity from a stereo pair", "depth-estimation", PAGE, MEASURES
)
_LOADING = publish.code_block(
    "bash",
    "hf download OWNER/NAME --local-dir weights",
    "python scripts/run_demo.py --ckpt_dir weights/model_best_bp2.pth",
)


def _read_config(path: Path) -> dict:
    """The content of a cfg.yaml, empty if there is none."""
    if not path.is_file():
        return {}
    return config.read_yaml(path.read_text(encoding="utf-8")) or {}


def _network(cfg: dict) -> dict:
    """Returns all network arguments for the cfg.yaml content `cfg`, with defaults filled in."""
    return {key: cfg.get(key, default) for key, default in _DEFAULTS.items()}


def _differences(network: dict, inference: dict) -> list[str]:
    """Returns one message for each reason why the official code would give different results."""
    added = network.keys() - {*_FIXED, *_SAME, "legacy_head_attention"}  # user-added arguments
    own = [key for key in (*_FIXED, *sorted(added)) if network[key] != _DEFAULTS[key]]
    if network["vit_size"] is None:
        own.append("vit_size")
    if own:
        # This goes into the model card, so omit user-added values, which may be paths
        values = ", ".join(key if key in added else f"{key}={network[key]}" for key in own)
        return [f"{publish.CANNOT_LOAD}: it does not support {values}"]
    lines = [_OVER_HEADS if network["legacy_head_attention"] else _OVER_DISPARITIES]
    iters = inference.get("iters", SETTINGS["iters"])
    if iters != SETTINGS["iters"]:
        lines.append(f"note: pass --valid_iters {iters} to the official code, as in validation")
    if inference.get("refine"):
        lines.append("note: the official code has no refinement: its results match --no-refine")
    return lines


def main() -> None:
    args = publish.parse(__doc__, file_of, "a file for the official code, or FOLDER/ to upload")
    weights, about = publish.read(args)
    arguments = yaml.safe_load(yaml.safe_dump(arguments_of(weights, about, args.input)))
    if lacks_range(about, arguments):  # the export would store our default as a fact
        remedy = "write its training's max_disp into a cfg.yaml beside it, as in `max_disp: 192`"
        raise ValueError(f"{args.input} stores no search range: {remedy}")
    if args.to_folder:  # arguments from a cfg.yaml may contain local paths
        arguments = without_paths(arguments)
    beside = args.output.parent / "cfg.yaml"
    existing = {} if args.to_folder else _read_config(beside)  # a folder gets a new cfg.yaml
    if existing and _network(existing) != _network(arguments):
        raise ValueError(f"{beside} belongs to another network: choose another folder")
    original = _read_config(find_weights(args.input).with_name("cfg.yaml"))
    original = {key: original[key] for key in _COPIED if key in original}
    cfg = _REQUIRED | original | existing | arguments
    step = about.get("global_step", about.get("step", 0))
    progress = {"global_step": int(step), "epoch": int(about.get("epoch", 0))}
    inference = about.get("inference", {})
    stored = {"config": arguments} | ({"inference": inference} if inference else {})
    stored |= {"provenance": args.provenance} if args.provenance else {}
    with publish.writing(args, "model_best_bp2.pth", "cfg.yaml") as path:
        publish.save(path, weights, stored, {"model": weights} | stored | progress)
        if cfg != existing:
            if existing and b"#" in beside.read_bytes():
                print(f"{beside} gets new keys; its comments are kept in {rename_unused(beside)}")
            path.with_name("cfg.yaml").write_text(yaml.safe_dump(cfg), encoding="utf-8")
    place = "in" if args.to_folder else "next to"
    print(f"{args.output}: {len(weights)} tensors, no optimizer state; cfg.yaml is {place} it")
    if path.suffix == ".safetensors":
        print("note: the official code cannot read .safetensors: export a .pth file for it")
    publish.finish(args, _SYSTEM, _LOADING, _differences(_network(cfg), inference))


if __name__ == "__main__":
    dist.run(main)
