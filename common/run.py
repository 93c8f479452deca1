"""The start of a training: from a command and its workspace to the first step.

    run = Run(cfg, KINDS)                        finds the checkpoint to start from
    last_step = run.decide(length, samples)      new, resume, extend or refuse
    step = run.restore(state)                    loads that checkpoint
    run.compare(model, sets)                     stops ranks that differ in weights or data
    run.start(state, last_step)                  the first call that writes to the workspace

This file reads and writes; the rules are in resume/decision.py.
"""

import hashlib
import json
import math
import os
import sys
import time
import traceback
import uuid
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from torch import nn

from . import config, data, dist, source
from .checkpoint import Checkpoints
from .command_line import kept_lines, preset_lines, warnings_of
from .files import pickled
from .files.mapped import load_torch
from .log import Logger
from .resume import backups, retention
from .resume.decision import Change, Decision, Source, Start, decide, dropped_options
from .resume.decision import reasons_to_start_over
from .resume.record import FORMAT, OptionKinds, Record, command_of, training_options
from .resume.saved import Saved
from .resume.weights_digest import with_digests
from .runtime import scope, shell, watch
from .runtime.words import plural
from .scoring.history import is_out_of_patience, read_progress
from .sets.user_code import source_files
from .sets.user_set import set_run_mode
from .state import TrainState
from .training import launch_log, rank_check
from .training.parameter_table import describe_parts, summarize
from .zoo import provenance
from .zoo.find import find_checkpoint
from .zoo.origins import Parts, origins_of


class Run:
    """All ranks make the same calls. `saved` is the checkpoint or the weights to start from, None
    for a run that begins as its config says. `cfg.accumulation` is set here. ValueError on all
    ranks if they differ in code or options.
    """

    decision: Decision  # set by `decide`

    def __init__(self, cfg: config.Config, kinds: OptionKinds) -> None:
        if cfg.workspace is None:
            raise ValueError("'workspace' is empty: set the run's folder, or remove the key")
        if script := scope.current():
            script.is_training = True
        self.cfg = cfg
        self.kinds = kinds
        self._code = source.of_scripts(_scripts())
        self._hosts = rank_check.compare_commands(cfg, kinds, self._code)
        self.command = command_of(cfg, kinds.free)
        self.log = Logger(cfg.workspace)
        folder = self.log.folder / "checkpoint"
        self.checkpoints = Checkpoints(folder, cfg.keep_last, cfg.keep_every, self.log.text)
        self.earlier: Path | None = None  # where `start` has moved an earlier run
        self.is_first = False  # `start` has found that no run has used the workspace
        self._notes: list[str] = []  # lines about the steps to come, which follow the decision
        self._reasons: list[Change] = []  # not to continue from the newest checkpoint
        self._keeps_config = False  # of a finished run, which `cfg` does not describe
        self._restored: str | None = None  # the name of what `restore` has loaded
        self._omitted_init: str | None = None  # which `keep_init` has filled in
        self._listing = self._read_listing()
        pickled.trust(folder)
        if self._listing and self.command.checkpoint == "latest":
            pickled.stop_warning()

        self.saved, found_in, self._continues = self._find_start()
        self.resumed_folder = self.saved.folder if self.saved and self.saved.resumes else None
        if cfg.parse_as_new and not self.resumed_folder:
            _replace_recipe(cfg, cfg.parse_as_new())
            self.command = command_of(cfg, kinds.free)
        for line in preset_lines(cfg):
            self.log.detail(line)
        for line in [*kept_lines(cfg), *warnings_of(cfg)]:
            self.log.text(line)
        self._start_kind: Source = found_in
        self.is_new = self._start_kind in ("none", "elsewhere")
        self._stored = self._record_of(self.saved)
        self._step = self.saved.step if self.saved and self.saved.resumes else 0
        self._requested = self._ask(self.saved)
        self._keep_recipe()
        self._requested.class_mode = self._stored.class_mode if self.resumed_folder else "fixed"
        # By which a script keeps the earlier behaviour for a run that an earlier version began
        self.first_format = self._stored.first_format if self.resumed_folder else FORMAT
        self._requested.first_format = self.first_format
        self._requested.init_section = cfg.get("init_section")
        set_run_mode(self._requested.class_mode, config.flatten(cfg, lists=True).values())
        self.checkpoints.run = self._requested
        self.checkpoints.is_new_run = self.is_new  # where forks of train.py read it
        self.samples_a_step = self._fit_batch()

    # ------------------------------------------------------------------------------ where it starts

    def _find_start(self) -> tuple[Saved | None, Source, bool]:
        """What to start from and where that lies; whether the command just continues the run."""
        checkpoints = self.checkpoints
        own_folder = checkpoints.folder.resolve()
        named = find_checkpoint(self.command.checkpoint)
        if named and named[0].resolve() == own_folder and named[1] == "latest":
            self.command = replace(self.command, checkpoint="latest")
        which = self.command.checkpoint
        last_step = checkpoints.last_step()
        try:
            newest = checkpoints.load("latest")
        except ValueError:  # all are damaged
            if which == "latest":
                raise
            newest = None

        if newest and newest.resumes:
            then, now = self._record_of(newest), self._ask(newest)
            if which != "latest" or newest.step == 0:  # otherwise they are not compared yet
                self._read_weights(then, now, with_checkpoint=_began_with_file(then))
            reasons = reasons_to_start_over(then, now, self.command, newest.step)
            self._reasons = dist.gather(reasons)[0]  # the record has the first rank's paths
            if not self._reasons:
                return newest, "newest", True
            newest = None

        try:
            saved = newest if which == "latest" else checkpoints.load(which)
        except FileNotFoundError:
            if Path(self.kinds.locate(which)) == Path(which):  # not a short name such as `base`
                raise
            fault = f"--checkpoint {which}: train.py takes a run to continue here, or a file"
            raise ValueError(f"{fault}: to start from these weights, pass --init {which}") from None
        if not (saved and saved.resumes):
            return saved, "none", False
        if saved.folder != own_folder:
            return saved, "elsewhere", False
        return saved, "earlier" if saved.step < last_step else "newest", False

    def _keep_recipe(self) -> None:
        """Omitting an option must not delete checkpoints, nor omitting --config switch recipes."""
        cfg, then, now = self.cfg, self._stored, self._requested
        now.has_config = bool(cfg.files)
        if not self.is_new:
            retention.inherit(cfg, then, self._notes.append)
            self.checkpoints.keep_last = cfg.keep_last
            self.checkpoints.keep_every = cfg.keep_every
            if then.has_config is not None or not cfg.files:
                now.has_config = then.has_config
        now.retention = retention.of_run(cfg, None if self.is_new else then)
        only_scores = cfg.get("validation")  # an option of lbm
        if self.is_new or cfg.files or only_scores or not then.has_config:
            return
        if dropped := dropped_options(then, now, self.command):
            key, before, after = dropped[0]
            fault = f"the run in {cfg.workspace} began with a config file"
            fault += f", and without one would change {plural(len(dropped), 'option')}"
            fault += f", such as {key} from {before} to {after}"
            raise ValueError(f"{fault}: resume it with {self._with_own_config()}")

    def _with_own_config(self) -> str:
        """This command, with the options that the run has stored."""
        script, *words = sys.argv
        launcher = "torchrun ..." if "RANK" in os.environ else "python"
        stored = self.log.folder / "config.yaml"
        return f"{launcher} {shell.command(script, '--config', stored, *words)}"

    def keep_init(self) -> None:
        """Give `cfg.init` the value of a resumed run if the command omits it. Those weights have
        decided its architecture and more.
        """
        stored = self._stored.options.get("init")
        option = self.cfg.last_given("init")
        is_preset = option and option.file and option.file.name == "own.yaml"
        is_omitted = option is None or (is_preset and self.cfg.init == "official")
        if stored and is_omitted and self.cfg.init != stored and not self.is_new:
            self.log.text(f"init stays {stored}, as when this run started")
            self._omitted_init = self.cfg.init = stored

    def _record_of(self, saved: Saved | None) -> Record:
        if not (saved and saved.resumes):
            return Record()
        options = training_options(saved.record.options, self.kinds.free)
        then = replace(saved.record, options=options)
        if saved.step == 0:  # no step has been made with these
            then.samples_a_step = then.steps_per_epoch = None
        return then

    def _ask(self, saved: Saved | None) -> Record:
        """The run that the command asks for, if it starts from `saved`. It keeps that run's total
        batch size, unless the command changes `accumulation` or gives `total_batch_size`.
        """
        then, command = self._record_of(saved), self.command
        now = Record(checkpoint=command.checkpoint, command=command.options)
        now.options = training_options(self.cfg, self.kinds.free)
        now.samples_a_step = command.samples_a_step
        has_total = now.options.get("total_batch_size") or then.options.get("total_batch_size")
        if saved and then.samples_a_step and not has_total:
            if self._repeats_accumulation(saved):
                now.options["accumulation"] = then.options["accumulation"]
            if now.options["accumulation"] == then.options.get("accumulation"):
                now.samples_a_step = then.samples_a_step
        return now

    def _repeats_accumulation(self, saved: Saved) -> bool:
        """Whether `accumulation` comes from the run's own config.yaml, which has it as fitted."""
        if saved.folder is None or "accumulation" in self.cfg.typed:
            return False
        is_own = saved.folder.with_name("config.yaml") in self.cfg.files
        return is_own and self.cfg.accumulation == saved.accumulation

    def _fit_batch(self) -> int:
        """Set `accumulation` for the total batch size that the run should have, and return that."""
        cfg = self.cfg
        data.fit_accumulation(cfg)
        given = cfg.accumulation
        total = self._requested.samples_a_step or 1
        cfg.accumulation = max(1, round(total / (cfg.batch_size * dist.world_size())))
        reached = data.samples_a_step(cfg)
        if reached != total:
            self._notes.append(
                f"WARNING: cannot keep the total batch size of {total} with batch_size "
                f"{cfg.batch_size} on {plural(dist.world_size(), 'process', 'processes')}: "
                f"continuing with {reached}, on the same schedule"
            )
        elif cfg.accumulation != given:
            self._notes.append(
                f"accumulation set to {cfg.accumulation} to keep the total batch size of {total}; "
                "set total_batch_size to change it"
            )
        return total

    def _read_weights(self, then: Record, now: Record, with_checkpoint: bool) -> None:
        """Fill in `weights` of both records."""
        keys = ["init", *self.kinds.weights]
        options = training_options(self.cfg)
        asked = {key: options[key] for key in keys if key in options}
        if with_checkpoint and self.command.checkpoint != "latest":
            asked["checkpoint"] = self.command.checkpoint
        now.weights = with_digests(asked, self.kinds.locate, self.checkpoints.folder)
        # Versions up to 6f41629 recorded none, and those up to 0.13 not mvdiff's frozen parts
        unknown = [key for key in keys if key in then.options and key not in then.weights]
        stored = {key: then.options[key] for key in unknown}
        stored = with_digests(stored, self.kinds.locate, self.checkpoints.folder)
        then.weights = then.weights | stored

    # ------------------------------------------------------------------------------ what it does

    def steps_per_epoch(self, today: int) -> int:
        """The steps of an epoch: as when the run began, so that its schedule stays the same.
        today: those of a pass over the data, at `samples_a_step`.
        """
        steps = self._requested.steps_per_epoch = self._stored.steps_per_epoch or today
        if steps != today:
            self._notes.append(
                f"keeping {steps} steps per epoch; one pass over the data now takes {today}"
            )
        return steps

    def class_mode(self) -> str:
        """For `RunData.prepare_classes`: "varied" in a new run, else as when the run began. A
        script that does not ask for it keeps "fixed".
        """
        if not self.resumed_folder:
            self._requested.class_mode = "varied"
        return self._requested.class_mode

    def protected(self, outputs: Sequence[str]) -> list[str]:
        """`Record.protected`: these outputs in a new run, else as when the run began."""
        self._requested.protected = list(self._stored.protected if self.resumed_folder else outputs)
        return self._requested.protected

    @property
    def protected_outputs(self) -> list[str]:
        """What `protected` has returned."""
        return self._requested.protected

    def decide(self, length: int, samples: int | None = None) -> int:
        """Say what the command does with the workspace, and return the step at which it ends.
        ValueError if it is refused. length: steps of the schedule. samples: of the training set.
        """
        cfg, saved, then, now = self.cfg, self.saved, self._stored, self._requested
        is_file = saved is not None and not (saved.resumes and saved.folder)
        if saved and saved.resumes and is_file:  # train.py has read an official training file
            self._step, self._start_kind = saved.step, "elsewhere"
        as_asked = {"accumulation": now.options["accumulation"]}
        now.options = training_options(cfg, self.kinds.free) | as_asked  # as completed by train.py
        now.length, now.samples = length, samples
        self._read_weights(then, now, is_file or (self._continues and _began_with_file(then)))

        last_step = min(length, cfg.max_steps or length)
        scores = self.log.folder / "progress.json"
        ended = self._start_kind == "newest" and is_out_of_patience(
            scores, cfg.patience, self._step
        )
        reasons = tuple(self._reasons)
        start = Start(str(cfg.workspace), self._start_kind, self._step, last_step, ended, reasons)
        decision = self.decision = dist.gather(decide(then, now, self.command, start))[0]
        if decision.action == "refuse":
            raise ValueError(decision.reason)
        if decision.is_finished and self._omitted_init:  # the command may be meant as a new run
            fault = f"{cfg.workspace} contains a finished run with init {self._omitted_init}"
            remedy = "choose another workspace, or increase the number of steps to continue it"
            raise ValueError(f"{fault}, which this command omits: {remedy}")

        is_plain = (
            self._start_kind == "none" and self.command.checkpoint == "latest" and not reasons
        )
        say = self.log.detail if is_plain else self.log.text
        say(f"{decision.action}: {decision.reason}")
        for text in decision.warnings:
            self.log.text(f"WARNING: {text}")
        self._warn_without_config(decision)
        if cfg.get("steps") not in (None, 0, length):  # as in a copy of 0.10's lbm/train.py
            fault = f"steps has no effect because this script schedules {length} steps"
            self.log.text(f"WARNING: {fault}: set epochs, or let the script read cfg.steps")
        if not decision.is_finished:
            for key, before, after in decision.differences:
                self.log.text(f"config changed: {key}: {before} -> {after}")
            for line in self._notes:
                self.log.text(line)
        elif saved:
            is_same = then.options == now.options and cfg.accumulation == saved.accumulation
            self._keeps_config = not is_same
        self._complete_record(then, now)
        return self._step if decision.is_finished else last_step

    def _warn_without_config(self, decision: Decision) -> None:
        """Where `_keep_recipe` does not refuse: for a run of 0.14 or earlier, or from elsewhere."""
        if self.cfg.files or self._stored.has_config is False or not decision.changes_options:
            return
        changed = {it.key for it in decision.differences if it.key in self._stored.options}
        changed -= {*self.command.given, *self._stored.weights}
        if self.resumed_folder and changed:
            fault = f"without --config, {plural(len(changed), 'option')} of the run"
            fault += f" will have the default instead, such as {min(changed)}"
            stored = self.resumed_folder.with_name(f"config_until_{self._step}.yaml")
            stored = stored.with_name("config.yaml") if self.is_new else stored
            remedy = f"stop it, and add {shell.command('--config', stored)}"
            self.log.text(f"WARNING: {fault}: unless that is intended, {remedy}")

    def _complete_record(self, then: Record, now: Record) -> None:
        """Give the record of the checkpoints to come what it inherits."""
        now.stride = data.samples_a_step(self.cfg)
        if then.stride:  # go on behind the samples that were read
            read = (self._step + then.shift) * then.stride
            now.shift = math.ceil(read / now.stride) - self._step
        now.changed_at = then.changed_at if self.decision.action == "resume" else self._step

        if self.is_new:
            # The same command must find its own `init` here, also if another run is continued
            given = {key: pair for key, pair in now.weights.items() if pair[0] is not None}
            now.weights = now.weights | then.weights | given
            origin = json.dumps([then.name, self._step, now.command, now.weights], sort_keys=True)
            now.name = hashlib.sha256(origin.encode()).hexdigest()[:16]
            return
        now.name = then.name
        now.weights = then.weights or now.weights
        if not self._continues:
            now.went_back_to = self._step
            return
        now.went_back_to = then.went_back_to
        now.checkpoint = then.checkpoint
        now.command = then.command or now.command
        now.replaced = {key: before for key, before, _ in self.decision.differences} | then.replaced

    def restore(self, state: TrainState) -> int:
        """Load `saved` into the state, and return its step."""
        saved, self.saved = self.saved, None  # its tensors are parts of files
        if saved and not self.is_new:
            is_early = saved.about.get("format", 1) < 5
            self._requested.stores_settings = self._stored.stores_settings and not is_early
            state.provenance = saved.about.get("provenance", {})
        if saved:
            self._restored = self.command.checkpoint
            origin = f"step {saved.step}" if saved.resumes else self.command.checkpoint
            origins_of(state.model).sources = dict.fromkeys(saved.weights, origin)
        if not self._requested.stores_settings:
            state.inference = {}
        return self.checkpoints.restore(saved, state)

    def compare(self, model: nn.Module, sets: Mapping[str, rank_check.Names]) -> None:
        """End all ranks with one line if they differ in data or initial weights. No sample is read,
        and a single process does nothing.

        Call it once: after all data sets are opened, after `restore`, and before `dist.parallel`,
        which gives every rank the weights of the first. A model that will be sharded is compared
        just before that instead, with its initial weights; `restore` may then follow.

        model: the network. Put it into an nn.ModuleDict with others that are loaded from files.
        sets: for every training, replay and held-out set, {the option that names it: the names of
        its samples}, as in {"data.datasets.0": ..., "val.root": ...}. Names are str or bytes, in
        the order of use, and relative to the set's root, whose path may differ between nodes. They
        may be in anything that has a length and can be iterated twice, such as `UserSet.names`.
        """
        weights = self.saved.weights if self.saved else model.state_dict()
        rank_check.compare_inputs(
            self.cfg, self.kinds, source.of_data(source_files()), sets, weights
        )

    def data_steps(self, last_step: int) -> tuple[int, int]:
        """The first and the last step for `data.plan`, which counts a step's samples as they are
        now. They differ from the run's own only if that number has changed, or with `overfit`.
        """
        if data.overfits(self.cfg):
            return 0, 1
        return self._step + self._requested.shift, last_step + self._requested.shift

    # ------------------------------------------------------------------------------ the workspace

    def start(self, state: TrainState, last_step: int, parts: Parts | None = None) -> None:
        """Take the workspace, set aside what does not belong to this run, and record the launch.
        parts: how the log's table divides the model; by default into its top-level modules.
        """
        code = self._code | source.of_data(source_files())
        if dist.is_main():
            self.log.early_lines[:0] = launch_log.describe(self._hosts)
            self._tell_changed_code(code)
        if "SLURM_JOB_ID" in os.environ:  # job.sh looks there for progress
            self.log.text(f"workspace: {self.log.folder.resolve()}")
        if self.is_new and dist.is_main():  # before its initial weights may be set aside
            # A run that is continued here knows where its other networks came from
            others = parts.others.values() if parts and not self.resumed_folder else ()
            start = self._restored, self.kinds.locate
            state.provenance = provenance.of_new_run(state.model, others, *start)
            for key in () if self._restored else ("init", *self.kinds.weights):
                self._warn_if_unfinished(config.find(self.cfg, key))
        dist.first(self._take_workspace)
        length = self._requested.length or last_step
        parts = parts or Parts()
        for line in describe_parts(state.model, state.optimizer, parts, length):
            (self.log.text if line.startswith("WARNING") else self.log.detail)(line)
        samples = data.samples_a_step(self.cfg)
        model = summarize(state.optimizer, parts, length)
        self.log.text(f"Model: {model}, batch size {plural(samples, self.log.unit)}")
        self.log.optimizer = state.optimizer
        self.log.begin(self.cfg, state.model, samples, self._step, last_step, self._keeps_config)
        entry = self._keep_code(code, last_step) if dist.is_main() else None
        warning = rank_check.check_workspace(self.log.folder, entry, self._hosts)
        if warning:
            self.log.text(warning)
        if self.cfg.get("compile") not in (None, False, "off"):
            watch.allow_compiling()
        # What it started from may have been moved, so the same command must find a checkpoint
        if dist.gather(self.earlier)[0] and self.is_new:
            self.checkpoints.save(self._step, state, interim=True)

    def _warn_if_unfinished(self, weights: Any) -> None:
        """If initial weights are from a run that has steps left, as after a stop signal."""
        if not isinstance(weights, str):
            return
        path = Path(weights)
        found = find_checkpoint(path.parent if path.is_file() else weights)
        if not found or (path.is_file() and path.parent != found[0]):
            return
        with suppress(Exception):  # it has no record, or a damaged one, which raises anything
            newest = max(found[0].glob("*_optimizer.pt"))
            step = int(newest.stem.partition("_")[0])
            length = load_torch(newest)["record"]["length"]
            if step < length and not read_progress(found[0].parent / "progress.json").get("ended"):
                fault = f"the run in {found[0].parent} is unfinished, at step {step} of {length}"
                self.log.text(f"WARNING: {fault}: unless that is intended, resume it first")

    def _tell_changed_code(self, code: source.Code) -> None:
        folder = self.resumed_folder
        line = folder and source.describe_change(code, folder.parent, self._step)
        if line:
            self.log.text(line)

    def _keep_code(self, code: source.Code, last_step: int) -> dict[str, Any] | None:
        """Returns the launch's line in the workspace; None if the disk is full."""
        entry = {"time": time.strftime("%F %T"), "first_step": self._step, "last_step": last_step}
        entry["id"] = uuid.uuid4().hex[:8]
        with self.log.writing():
            source.keep(code, self.log.folder, entry)
            return entry
        return None

    def _take_workspace(self) -> None:
        workspace = self.log.folder
        self.log.take_folder()
        if self._read_listing() != self._listing:
            fault = f"another run has saved a checkpoint in {workspace} while this one was starting"
            raise ValueError(f"{fault}: run the command again")
        self.is_first = self.is_new and not backups.has_run(workspace)
        last_kept = None if self.is_new else self._step
        self.earlier = self.checkpoints.set_aside_after(last_kept)
        has_logs = (workspace / "metrics.jsonl").exists()
        if self.is_new and self._step and has_logs:  # they would pass for this run's first steps
            self.earlier = self.earlier or backups.next_folder(workspace)
        if self.earlier:
            backups.move_logs(self.earlier, last_kept)
        backups.move_foreign(workspace, self.is_first, self.log.text)

        path = workspace / "config.yaml"
        if self._keeps_config and path.exists():
            self.log.text(f"the run has already finished: {path} is unchanged")
            return
        if self.decision.changes_options:
            backups.keep_config(path, self._step)
        config.save(self.cfg, path)

    def _read_listing(self) -> bytes | None:
        """The content of latest.pt, which every save changes."""
        path = self.checkpoints.folder / "latest.pt"
        return path.read_bytes() if path.is_file() else None


def _replace_recipe(cfg: config.Config, new: config.Config) -> None:
    """`config.parse` gives a repeated `checkpoint=none` the recipe of the workspace's run. If the
    command starts over instead, take the options in which that of a new run differs.
    """
    parsed = config.flatten(cfg.as_parsed or {}, cfg.free_sections)
    for key, value in config.flatten(new, cfg.free_sections).items():
        if key != "workspace" and value != parsed.get(key):
            config.assign(cfg, key, value, cfg.free_sections)
    object.__setattr__(cfg, "given", new.given[:-1])  # the last one is its empty workspace
    object.__setattr__(cfg, "kept", ())


def _scripts() -> list[dict[str, Any]]:
    """The globals of the file that creates the `Run`, and of the program, which may be another."""
    frames = (frame for frame, _ in traceback.walk_stack(sys._getframe(1)))
    caller = next(frame for frame in frames if frame.f_code.co_name != "__init__")
    return [caller.f_globals, vars(sys.modules["__main__"])]


def _began_with_file(record: Record) -> bool:
    """Whether the last starting point that a command has named is a file of weights."""
    name, _ = record.weights.get("checkpoint", (None, ""))
    return name == record.checkpoint


# ------------------------------------------------------------------------------ released names

from .command_line import section_lines  # noqa: F401
from .resume import backups as aside  # noqa: F401
from .training import launch_log as launch, rank_check as ranks  # noqa: F401
