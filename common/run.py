"""The start of a training: from a command and its workspace to the first step.

    run = Run(cfg, KINDS)                        finds the checkpoint to start from
    last_step = run.decide(length, samples)      new, resume, extend or refuse
    step = run.restore(state)                    loads that checkpoint
    run.start(state, last_step)                  the first call that writes to the workspace
"""

import hashlib
import json
import math
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import Any

from . import aside, data, dist, watch
from .checkpoint import Checkpoints
from .config import Config
from .decision import Source, Start, decide
from .log import Logger
from .origin import weights_digest
from .progress import is_out_of_patience
from .record import OptionKinds, Record, command_of, training_options
from .state import TrainState


class Run:
    """All ranks make the same calls. `saved` is the checkpoint or the weights to start from, None
    for a run that begins as its config says. `cfg.accumulation` is set here.
    """

    def __init__(self, cfg: Config, kinds: OptionKinds) -> None:
        self.cfg = cfg
        self.kinds = kinds
        self.command = command_of(cfg, kinds.free)
        self.log = Logger(cfg.workspace)
        folder = self.log.folder / "checkpoint"
        self.checkpoints = Checkpoints(folder, cfg.keep_last, cfg.keep_every, self.log.text)
        self.saved = self.checkpoints.find(cfg.checkpoint, self.command)
        self.is_new = self.checkpoints.is_new_run
        self.earlier: Path | None = None  # where `start` has moved an earlier run
        self._then = self.saved.record if self.saved and self.saved.resumes else Record()
        self._step = 0  # to start from
        self._steps_per_epoch: int | None = None
        self._accumulation = cfg.accumulation  # as in the command
        self._notes: list[str] = []  # lines about the steps to come, which follow the decision
        self.samples_a_step = self._fit_batch()

    def _fit_batch(self) -> int:
        """Set `accumulation`. Returns the samples a step that the run should have: as before,
        unless the command changes `accumulation` or gives `total_batch_size`.
        """
        cfg, wanted = self.cfg, self._then.samples_a_step
        data.fit_accumulation(cfg)
        before = self._then.options
        has_total = cfg.get("total_batch_size") or before.get("total_batch_size")
        if not wanted or has_total or cfg.accumulation != before.get("accumulation"):
            return data.samples_a_step(cfg)
        cfg.accumulation = max(1, round(wanted / (cfg.batch_size * dist.world_size())))
        reached = data.samples_a_step(cfg)
        if reached != wanted:
            self._notes.append(
                f"WARNING: no accumulation keeps the run's {wanted} samples a step with batch_size"
                f" {cfg.batch_size} on {dist.world_size()} processes: it continues with {reached},"
                " on the same schedule"
            )
        elif cfg.accumulation != self._accumulation:
            self._notes.append(
                f"accumulation is {cfg.accumulation}, which keeps the run's {wanted} samples a"
                " step; total_batch_size sets another number"
            )
        return wanted

    def steps_per_epoch(self, today: int) -> int:
        """The steps of an epoch: as when the run began, so that its schedule stays the same.
        today: those of a pass over the data, at `samples_a_step`.
        """
        steps = self._steps_per_epoch = self._then.steps_per_epoch or today
        if steps != today:
            self._notes.append(f"an epoch stays {steps} steps; a pass over the data takes {today}")
        return steps

    def decide(self, length: int, samples: int | None = None) -> int:
        """Say what the command does with the workspace, and return the step at which it ends.
        ValueError if it is refused. length: steps of the schedule. samples: of the training set.
        """
        cfg = self.cfg
        self._step = self.saved.step if self.saved and self.saved.resumes else 0
        last_step = min(length, cfg.max_steps or length)
        now = Record(length=length, steps_per_epoch=self._steps_per_epoch, samples=samples)
        now.options = training_options(cfg, self.kinds.free)
        now.options["accumulation"] = self._accumulation
        then = replace(self._then, options=training_options(self._then.options, self.kinds.free))

        # The first rank looks at the files, so that all decide alike
        found = self._read_files(then) if dist.is_main() else None
        then.weights, now.weights, out_of_patience = dist.gather(found)[0]
        source = self._source()
        out_of_patience = out_of_patience and source == "newest"
        start = Start(str(cfg.workspace), source, self._step, last_step, out_of_patience)
        decision = decide(then, now, self.command, start)
        if decision.action == "refuse":
            raise ValueError(decision.reason)

        self.log.text(f"{decision.action}: {decision.reason}")
        for text in decision.warnings:
            self.log.text(f"WARNING: {text}")
        for line in [] if decision.is_finished else self._notes:
            self.log.text(line)
        self.log.decision = decision
        self.log.keeps_config = decision.is_finished and then.options != now.options
        self.checkpoints.run = self._completed(then, now, source)
        return self._step if decision.is_finished else last_step

    def _source(self) -> Source:
        if not (self.saved and self.saved.resumes):
            return "none"
        if self.is_new:
            return "elsewhere"
        return "earlier" if self.checkpoints.goes_back else "newest"

    def _read_files(self, then: Record) -> tuple[dict, dict, bool]:
        """`Record.weights` of the run and of the command; whether `patience` has ended the run."""

        @cache
        def digest(value: Any) -> str:
            if value is None:
                return ""
            try:
                return weights_digest(self.kinds.locate(str(value)), self.checkpoints.folder)
            except FileNotFoundError:
                return ""

        keys = ["init", *self.kinds.weights]
        options = training_options(self.cfg)
        now = {key: options[key] for key in keys if key in options}
        names_weights = self.saved is not None and not self.saved.resumes
        if names_weights or self.command.checkpoint == then.weights.get("checkpoint", [""])[0]:
            now["checkpoint"] = self.command.checkpoint
        stored = {key: then.options[key] for key in keys if key in then.options}
        asked = {key: [value, digest(value)] for key, value in now.items()}
        began = then.weights or {key: [value, digest(value)] for key, value in stored.items()}
        scores = self.log.folder / "progress.json"
        ended = is_out_of_patience(scores, self.cfg.patience, self._step)
        return began, asked, ended

    def _completed(self, then: Record, now: Record, source: Source) -> Record:
        """The record of the checkpoints to come."""
        command = self.command
        now.samples_a_step = self.samples_a_step
        now.stride = data.samples_a_step(self.cfg)
        if then.stride:  # go on behind the samples that were read
            read = (self._step + then.shift) * then.stride
            now.shift = math.ceil(read / now.stride) - self._step
        if source == "elsewhere":  # the same command must find its own `init` here
            given = {key: pair for key, pair in now.weights.items() if pair[0] is not None}
            now.weights = now.weights | then.weights | given
        if source in ("newest", "earlier"):
            now.weights = then.weights or now.weights
            now.name, now.scored_on = then.name, then.scored_on
            now.went_back_to = then.went_back_to

        now.checkpoint = command.checkpoint
        now.command = command.options
        if not self.checkpoints.is_named and source == "newest":
            now.checkpoint = then.checkpoint
            now.command = then.command or command.options
        elif source in ("newest", "earlier"):
            now.went_back_to = self._step
        if self.is_new:
            origin = json.dumps([then.name, self._step, now.command, now.weights], sort_keys=True)
            now.name = hashlib.sha256(origin.encode()).hexdigest()[:16]
        return now

    def restore(self, state: TrainState) -> int:
        """Load `saved` into the state, and return its step."""
        saved, self.saved = self.saved, None  # its tensors are parts of files
        return self.checkpoints.restore(saved, state)

    def data_steps(self, last_step: int) -> tuple[int, int]:
        """The first and the last step for `data.plan`, which counts a step's samples as they are
        now. They differ from the run's own steps only if that number has changed.
        """
        shift = self.checkpoints.run.shift if self.checkpoints.run else 0
        return self._step + shift, last_step + shift

    def start(self, state: TrainState, last_step: int) -> None:
        """Take the workspace, and set aside what does not belong to this run."""
        dist.first(self._clear)
        samples = data.samples_a_step(self.cfg)
        self.log.start(self.cfg, state.model, samples, self._step, last_step)
        if self.cfg.get("compile") not in (None, False, "off"):
            watch.allow_compiling()
        # What it started from may have been moved, so the same command must find a checkpoint
        if dist.gather(self.earlier)[0] and self.is_new:
            self.checkpoints.save(self._step, state, interim=True)

    def _clear(self) -> None:
        self.log.take_folder()
        self.earlier = self.checkpoints.make_room()
        has_logs = (self.log.folder / "metrics.jsonl").exists()
        if self.is_new and self._step and has_logs:  # they would pass for this run's first steps
            self.earlier = self.earlier or aside.next_folder(self.log.folder)
        if self.earlier:
            aside.move_logs(self.earlier, None if self.is_new else self._step)
