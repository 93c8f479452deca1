"""The parts that a run trains with, and WORKSPACE/pipeline, where it keeps them.

Checkpoints hold only the UNet. A resumed run, eval.py and infer.py take the autoencoder, the image
encoder and the noise schedule from pipeline/, so none of them needs `init` any more.
"""

import shutil
from pathlib import Path
from typing import Any

from common import dist, provenance
from common.checkpoint import State
from common.weights import find_checkpoint, find_weights, read_tensors
from common.workspace import Workspace

from ..cache import hash_weights
from ..model import UNet
from ..weights import build_unet_config, check_resolution, folder_of, load_frozen, mismatch
from ..weights import start_pipeline, weights_folders, write_part


class Pipeline:
    """Loads the frozen networks. All ranks make the same calls, and rank 0 writes."""

    def __init__(self, workspace: Workspace, saved: State) -> None:
        cfg = workspace.cfg
        self.workspace = workspace
        self.folder = workspace.folder / "pipeline"
        resumed = workspace.origin and workspace.origin.with_name("pipeline")
        self.roots = weights_folders(cfg, resumed, saved.get("step", 0))
        self.frozen = load_frozen(self.roots, cfg.prediction_type)
        self.unet_config = build_unet_config(cfg, self.roots, self.frozen)
        self._exported: tuple[Path, int] | None = None  # a file of weights, and its time
        if not saved:
            check_resolution(cfg.data.resolution, self.frozen, "data.resolution")
        if dist.world_size() > 1:  # DDP makes only the UNet the same on all ranks
            digests = {name: hash_weights(it)[:12] for name, it in self.frozen.named_children()}
            dist.check_same({f"the weights of parts.{name}": it for name, it in digests.items()})

    def check(self, unet: UNet) -> None:
        """Raises ValueError if `unet` cannot learn with these parts and options."""
        cfg = self.workspace.cfg
        if cfg.noise.one_step and self.frozen.diffusion.prediction_type == "epsilon":  # its input
            raise ValueError("noise.one_step cannot learn unless prediction_type is v_prediction")
        if unet.joins_domains and cfg.data.pred_type != "joint" and not cfg.debug:
            remedy = f"set data.pred_type to joint (now {cfg.data.pred_type})"
            raise ValueError(f"cross-domain attention needs both normals and colours: {remedy}")
        if cfg.parts.image_encoder and (fault := mismatch(unet, self.frozen)):
            raise ValueError(f"parts.image_encoder: {fault}: set a matching parts.unet_config")

    def begin(self, about: dict[str, Any]) -> None:
        """Writes all but the UNet's weights. Call this right after `Workspace.begin`."""

        def write() -> None:
            if self.folder.is_dir():
                self._keep_former()
            start_pipeline(self.folder, self.roots, self.frozen, about["config"])

        dist.first(write)

    def _keep_former(self) -> None:
        """Backs up a pipeline/ that belongs to another run, or to steps that were abandoned."""
        workspace = self.workspace
        if workspace.earlier:
            workspace.wait()  # for the checkpoint of step 0: `init` may be the UNet that leaves
            kept = workspace.earlier / "pipeline"
            (kept / "unet").mkdir(parents=True, exist_ok=True)
            for path in self.folder.glob("unet/*.safetensors"):
                shutil.move(path, kept / "unet")
            shutil.copytree(self.folder, kept, dirs_exist_ok=True)
        elif workspace.origin != workspace.checkpoints:
            unet_files = [path.name for path in self.folder.glob("unet/*")]
            if unet_files != ["config.json"]:  # as a start without a checkpoint leaves it
                # Only copied, as this run may start from it
                workspace.set_aside(copied=list(filter(Path.is_file, self.folder.rglob("*"))))

    def export(self, about: dict[str, Any]) -> None:
        """Adds the weights that the workspace stands for: the best, or else the last ones."""

        def write() -> None:
            if not find_checkpoint(self.workspace.checkpoints):  # it has stopped before a step
                return
            path = find_weights(self.workspace.checkpoints)
            source = path, path.stat().st_mtime_ns
            if source == self._exported:
                return
            weights, _ = read_tensors(path)
            origin = provenance.of_weights(path, folder_of)
            write_part(
                self.folder, "unet", about["config"], weights, about.get("inference"), origin
            )
            self._exported = source

        dist.first(write)
