"""A checkpoint in memory, as `Checkpoints.load` returns it."""

from functools import cached_property
from pathlib import Path

from torch import Tensor

from .record import Record, record_in_folder


class Saved(dict):
    """A checkpoint, or weights alone. Use its fields. It is also the dict that copies of earlier
    versions of train.py read: {"step", "folder", "": weights and config, "optimizer", "ema"}.
    """

    @staticmethod
    def of(
        weights: dict[str, Tensor],
        step: int = 0,
        training: dict | None = None,
        inference: dict | None = None,
    ) -> "Saved":
        """Of a file that is none of our checkpoints."""
        saved = Saved({"step": step, "": {"model": weights}})
        if inference:
            saved[""]["inference"] = inference
        if training is not None:
            saved["optimizer"] = training
        return saved

    @property
    def step(self) -> int:
        return self["step"]

    @property
    def folder(self) -> Path | None:
        """The folder of checkpoints that it lies in; None for other files."""
        return Path(self["folder"]) if "folder" in self else None

    @property
    def weights(self) -> dict[str, Tensor]:
        return self[""]["model"]

    @property
    def averaged(self) -> dict[str, Tensor]:
        """The averaged weights; `weights` if the run had none."""
        return self.get("ema", self[""])["model"]

    @property
    def about(self) -> dict:
        """What the file of the weights holds, as `read_weights` returns it."""
        return {key: value for key, value in self[""].items() if key != "model"}

    @property
    def config(self) -> dict:
        """The arguments of the model; {} if they were not stored."""
        return self[""].get("config") or {}

    @property
    def resumes(self) -> bool:
        """Whether a run can continue from it, rather than start from its weights."""
        return "optimizer" in self

    @property
    def training(self) -> dict:
        """The state of the optimizer, the loss scale and the log; {} for weights alone."""
        return self.get("optimizer", {})

    @cached_property
    def record(self) -> Record:
        """That of its run; made from the run's folder if an earlier train.py has saved it."""
        stored = self.training.get("record", {})
        if stored.get("options"):
            return Record(**stored)
        record = Record()
        if self.folder:
            record = record_in_folder(self.folder.parent, self.step, self.training)
        record.checkpoint = stored.get("checkpoint") or self.training.get("started_from", "latest")
        return record

    @property
    def accumulation(self) -> int | None:
        """The one that its step was made with, after fitting it to the number of processes."""
        ranks = len(self.training.get("window", ()))  # it has an entry for each
        if not (ranks and self.record.stride):
            return None
        return self.record.stride // (self.record.options["batch_size"] * ranks)
