"""MoGe against the official implementation's values: every case of the folder, by its `kind`."""

import math
import re
from unittest import mock

import golden
import numpy as np
import pytest
import torch
from golden import close
from kinks import on_either_side
from moge_data_checks import CHECKS as DATA_CHECKS
from moge_data_checks import draw, finite_close, flat, scene, scene_of, tensor
from repetitions import all_but
from torch import Tensor, nn

from common.config import Config
from common.optim import build_optimizer, make_ema, update_ema
from common.schedule import check_schedule
from moge import loss as losses
from moge.model import postprocess
from moge.nets import alignment
from moge.nets.geometry import depth_to_points, points_to_normal
from moge.train import lr_factor
from moge.weights import build


def objective(p: Tensor, g: Tensor, w: Tensor, s: Tensor, t: Tensor, trunc) -> Tensor:
    """What scale s (M,) and shift t (M, C) cost, in double precision."""
    error = w.double()[..., None] * (s.double()[:, None, None] * p + t.double()[:, None] - g).abs()
    return error.clamp(max=math.inf if trunc is None else trunc).sum((1, 2))


def align_solvers(case, z, tmp_path):
    p, g, w = (tensor(z[name]) for name in ("in_src", "in_tgt", "in_w"))
    ones = torch.ones(len(p))
    for entry in case["cases"]:
        fn, trunc = entry["fn"], entry.get("trunc")
        what = f"{fn}, trunc {trunc}"
        axis = re.search("([xyz]) components", fn)
        axis = "xyz".index(axis[1]) if axis else 2
        one = slice(axis, axis + 1)
        if fn.startswith("affine_lstsq"):
            for i in range(len(p)):
                a, b = alignment.affine_lstsq(p[i, :, axis], g[i, :, axis])
                close(a, entry["a"][i], rtol=1e-4, what=what)
                close(b, entry["b"][i], rtol=1e-4, atol=1e-5, what=what)
            continue
        if fn.startswith("align_1d"):
            scale = alignment.align_scale(p[..., one], g[..., one], w, trunc)
            close(scale, entry["a"], rtol=1e-4, what=what)
            value = objective(p[..., one], g[..., one], w, scale, torch.zeros(len(p), 1), trunc)
            close(value, entry["loss"], rtol=1e-5, what=what)
            continue

        x, y = (p[..., one], g[..., one]) if fn.startswith("depth") else (p, g)
        nothing = torch.zeros(len(p), x.shape[2])

        def solve(x, fn=fn, trunc=trunc, y=y, nothing=nothing):
            """Scale and shift of this function."""
            if fn in ("scale", "depth_scale"):
                return alignment.align_scale(x, y, w, trunc), nothing
            if fn == "xyz_shift":
                return ones, alignment.align_shift(x, y, w, trunc)
            if fn == "z_shift":
                z_shift = alignment.align_shift(x[..., 2:], y[..., 2:], w, trunc)
                return ones, nn.functional.pad(z_shift, (2, 0))
            shifted = 1 if fn == "scale_z_shift" else x.shape[2]
            return alignment.align_scale_shift(x, y, w, trunc, shifted)

        scale, shift = solve(x)
        value = objective(x, y, w, scale, shift, trunc)
        if "objective" in entry:
            close(value, entry["objective"], rtol=1e-5, what=f"{what}: objective")
        their_scale = torch.tensor(entry.get("scale", [1.0] * len(p)))
        their_shift = torch.tensor(entry["shift"]) if "shift" in entry else nothing
        theirs = objective(x, y, w, their_scale, their_shift.view(nothing.shape), trunc)
        assert (value <= theirs * (1 + 1e-5)).all(), what
        # Where another anchor is better, scale and shift need not agree that closely.
        their_shift = their_shift.view(nothing.shape)
        better = value <= theirs * (1 - 1e-8)
        for which, tol in ((better, 1e-3), (~better, 1e-4)):
            close(scale[which], their_scale[which], rtol=tol, atol=tol / 10, what=what)
            close(shift[which], their_shift[which], rtol=tol, atol=tol, what=what)

        name = f"{fn}.trunc{trunc}.grad_src"
        if name in z:

            def gradient(solve=solve, x=x, parts=entry):
                leaf = x.clone().requires_grad_()
                scale, shift = solve(leaf)
                total = scale.sum() * ("scale" in parts)
                if "shift" in parts:
                    total = total + shift.sum() * (0.5 if "scale" in parts else 1)
                return torch.autograd.grad(total, leaf)[0].numpy()

            match_gradient(gradient, z[name], f"gradient of {what}")


def near_ties(p, g, w, trunc, shifted, m: int) -> list[tuple[int, int]]:
    """All (anchor, term) of problem m that float32 cannot tell apart: within 1e-6 of the least."""
    anchors = (w[m] > 0).nonzero()[:, 0]
    if trunc is not None:  # those that cost more are out already
        _, problems, found = alignment.candidates(p, g, w, trunc, shifted)
        anchors = found[problems == m]
    problem = torch.full_like(anchors, m)
    x, y = alignment.terms(p, g, w, shifted, problem, anchors)
    parts = zip(x.split(64), y.split(64), strict=True)
    least = torch.cat([alignment.solve_scale(*part, trunc)[1] for part in parts])
    bound = least.min() * (1 + 1e-6)
    found = []
    for i in (least <= bound).nonzero()[:, 0]:
        xi, yi = x[i].double(), y[i].double()
        candidates = (xi != 0).nonzero()[:, 0]
        error = (yi / xi)[candidates, None] * xi - yi
        cost = error.abs().clamp(max=math.inf if trunc is None else trunc).sum(1)
        found += [(int(anchors[i]), int(term)) for term in candidates[cost <= bound]]
    return found


def match_gradient(run, want: np.ndarray, what: str) -> None:
    """run() -> gradient, within 2e-3 of the largest entry of `want`.

    Where two anchors cost the same up to rounding, the official solver may have taken the other
    one, which moves the gradient to other points: then each such choice is tried in turn, and kept
    where it brings the gradient closer.
    """
    search, chosen, calls, found = alignment.find_anchor, {}, [], []

    def recorded(p, g, w, trunc, shifted):
        if len(found) <= len(calls):  # the same call as in the first run finds the same
            found.append(search(p, g, w, trunc, shifted))
        anchor, term = (index.clone() for index in found[len(calls)])
        for (call, m), pair in chosen.items():
            if call == len(calls):
                anchor[m], term[m] = pair
        calls.append((p, g, w, trunc, shifted))
        return anchor, term

    def error() -> float:
        calls.clear()
        return float(np.abs(run() - want).max())

    top = max(float(np.abs(want).max()), 1e-30)
    bound = 2e-3 * top
    with mock.patch.object(alignment, "find_anchor", recorded):
        worst = error()
        golden.note(f"{what}, ties unresolved", worst / top)
        for call, arguments in enumerate(list(calls) if worst > bound else []):
            for m in arguments[2].any(1).nonzero()[:, 0].tolist():
                for pair in near_ties(*arguments, m):
                    before = chosen.get((call, m))
                    chosen[call, m] = pair
                    now = error()
                    if now < worst:
                        worst = now
                    elif before is None:
                        del chosen[call, m]
                    else:
                        chosen[call, m] = before
                    if worst <= bound:
                        golden.note(what, worst / top)
                        return
    golden.note(what, worst / top)
    close(worst, 0.0, atol=bound, what=f"{what}, largest error")


def loss_inputs(case: dict, z: dict) -> tuple[Tensor, dict, dict]:
    """Predicted points (1, H, W, 3), the truth as the losses take it, the scene."""
    s = scene_of(case, z)
    rule = case.get("inputs_spec", {}).get("pred", {})
    pred = tensor(s[rule.get("scene", "pred")] * np.float32(rule.get("factor", 1)))[None]
    target = tensor(s["points"]).movedim(-1, 0)[:, None]
    valid = tensor(np.isfinite(s["depth"]))[None]
    truth = {"points": torch.where(valid, target, 1.0), "valid": valid}
    return pred, truth, s


def as_planes(points: Tensor) -> Tensor:
    return points.movedim(-1, 0)


def check_loss(case, z, leaf: Tensor, compute) -> None:
    """compute(leaf) -> what a loss returns; values and the gradient against the case."""
    found = compute(leaf)
    close(found["loss"][0], np.float32(case["loss"]), rtol=1e-4, what="loss")
    for name, value in case.get("misc", {}).items():
        close(found[name][0], np.float32(value), rtol=1e-4, atol=1e-6, what=name)
    if case.get("misc") == {}:
        assert found["delta"].isnan().all() and found["truncated_error"].isnan().all()

    def gradient() -> np.ndarray:
        x = leaf.clone().requires_grad_()
        return torch.autograd.grad(compute(x)["loss"].sum(), x)[0].numpy().reshape(-1)

    if "grad" in z:
        stride = case["outputs"]["grad"]["flat_stride"]
        match_gradient(lambda: gradient()[::stride], z["grad"], "gradient")
    elif "grad_nz_index" in z:
        want = np.zeros(leaf.numel(), np.float32)
        want[z["grad_nz_index"]] = z["grad_nz_value"]
        match_gradient(gradient, want, "gradient")
    elif case["loss"] == 0:
        assert not gradient().any()


def loss_global(case, z, tmp_path):
    pred, truth, _ = loss_inputs(case, z)

    def compute(pred):
        out = {"points": as_planes(pred)}
        return losses.affine_invariant_global_loss(out, truth, **case["params"])

    close(compute(pred)["scale"][0], case["scale"], rtol=1e-4, what="scale")
    check_loss(case, z, pred, compute)


def local_loss(case, truth, pred, focal: float, anchors: Tensor) -> dict:
    """The loss at given anchors (P, 2) as (row, column)."""
    out = {"points": as_planes(pred), "scale": torch.tensor([case["global_scale"]])}
    truth = truth | {"focal": torch.tensor([focal])}
    pixels = anchors[:, 0] * truth["valid"].shape[2] + anchors[:, 1]
    return losses.affine_invariant_local_loss(out, truth, anchors=pixels[None], **case["params"])


def loss_local(case, z, tmp_path):
    pred, truth, _ = loss_inputs(case, z)
    anchors = torch.tensor(case["anchors_ij"])
    check_loss(case, z, pred, lambda pred: local_loss(case, truth, pred, case["focal"], anchors))


def weights_of(truth: dict, reach: Tensor, rows: Tensor, columns: Tensor) -> Tensor:
    """Weights (H, W) that sum up to 1, from offsets (H, W, K) of neighbours of each pixel."""
    pixels = torch.arange(reach.numel())[None]
    steps = torch.stack([rows, columns]).flatten(1, 2)[:, None]
    count = losses.count_near(truth, reach, pixels, steps, int(steps.abs().max()))
    weight = truth["valid"][0] / count.view(rows.shape[:2]).clamp(min=1)
    return weight / (weight.sum() + 1e-7)


def loss_local_seeded(case, z, tmp_path):
    """The official random calls, made here, give the official anchors from our weights."""
    pred, truth, s = loss_inputs(case, z)
    height, width = truth["valid"].shape[1:]
    level = case["params"]["level"]
    radius = math.ceil(0.5 / level * math.hypot(height, width))
    torch.manual_seed(case["torch_manual_seed"])
    rows = torch.randint(-radius, radius + 1, (height, width, 64))
    columns = torch.randint(-radius, radius + 1, (height, width, 64))
    reach = 0.5 / level / s["focal"] * truth["points"][2]
    weight = weights_of(truth, reach, rows, columns)
    valid = truth["valid"][0]
    drawn = torch.multinomial(weight[valid], case["params"]["num_patches"], replacement=True)
    found = local_loss(case, truth, pred, s["focal"], valid.nonzero()[drawn])
    close(found["loss"][0], case["loss"], rtol=1e-3, what="loss")
    for name, value in case["misc"].items():
        close(found[name][0], value, rtol=1e-3, what=name)


def anchor_weights(case, z, tmp_path):
    mask = tensor(z["in_mask"])[None]
    truth = {"points": as_planes(tensor(z["in_points"])[None]), "valid": mask}
    reach = tensor(z["in_radius_3d"])[None]
    weight = weights_of(truth, reach, tensor(z["in_di"]), tensor(z["in_dj"]))
    stride = case["outputs"]["weights"]["flat_stride"]
    close(flat(weight, stride), z["weights"], rtol=1e-5, atol=1e-9, what="weights")


def loss_normal(case, z, tmp_path):
    pred, truth, _ = loss_inputs(case, z)
    function = {"loss_normal": losses.normal_loss, "loss_edge": losses.edge_loss}[case["kind"]]
    params = case.get("params", {})
    check_loss(case, z, pred, lambda pred: function({"points": as_planes(pred)}, truth, **params))


def loss_mask(case, z, tmp_path):
    truth = {"depth_mask_fin": tensor(z["in_pos"])[None]}
    truth["depth_mask_inf"] = tensor(z["in_neg"])[None]
    params = case.get("params", {})

    def compute(mask):
        if case["kind"] == "loss_mask_l2":
            return losses.mask_l2_loss({"mask": mask}, truth, **params)
        return losses.mask_bce_loss({"mask_logit": mask.logit()}, truth, **params)

    check_loss(case, z, tensor(z["in_pred_mask"])[None], compute)


def loss_metric_scale(case, z, tmp_path):
    pred = torch.tensor(case["pred"], requires_grad=True)
    out = {"metric_scale": pred, "scale": torch.tensor(case["gt"])}
    truth = {"is_metric": torch.tensor(case.get("is_metric", [True] * len(pred)))}
    loss = losses.metric_scale_loss(out, truth, **case.get("params", {}))["loss"]
    close(loss, np.float32(case["loss"]), rtol=1e-4, what="loss")
    gradient = torch.autograd.grad(loss.sum(), pred)[0]
    close(gradient, np.float32(case["grad"]), scale_tol=2e-3, what="gradient")


def loss_normal_map(case, z, tmp_path):
    truth = {"normal": tensor(z["in_gt_normal"])[None]}
    pred = tensor(z["in_pred_normal"])[None]
    params = case.get("params", {})
    compute = lambda normal: losses.normal_map_loss({"normal": normal}, truth, **params)
    check_loss(case, z, pred, compute)
    limit = re.search(r"edge_threshold=([\d.]+)", case.get("input", {}).get("gt", ""))
    if limit:
        s = scene(case["input"]["scene"])
        depth = tensor(s["depth"])
        points = depth_to_points(depth, tensor(s["K"]))
        normal, known = points_to_normal(points, depth.isfinite(), float(limit[1]))
        own = torch.where(known[..., None], normal, torch.nan).numpy()
        finite_close(own, z["in_gt_normal"], "normals of the scene", atol=1e-4)


def filled_model(case: dict) -> nn.Module:
    """The case's model, filled by the rule of the cases."""
    with golden.uninitialised():
        model = build(case["config"], case.get("model_version", "v1"))
    shapes = {name: list(value.shape) for name, value in model.state_dict().items()}
    assert shapes == case.get("state_dict", shapes)
    fixed = ("image_mean", "image_std")
    state = golden.filled({name: s for name, s in shapes.items() if not name.endswith(fixed)})
    for name, value in state.items():
        if name.endswith("pos_embed"):
            state[name] = value * np.float32(0.5 * math.sqrt(value.shape[1] * value.shape[2]))
    model.load_state_dict(state, strict=False)
    return model


def watch(model, version: str) -> dict:
    """A dictionary that fills with what the cases hold of the inside of a network."""
    inner = {}
    layers = model.backbone.get_intermediate_layers

    def recorded(x, *args, **kwargs):
        inner["size"] = list(x.shape[-2:])
        both = layers(x, *args, **kwargs | {"return_class_token": True})
        for k, (patches, class_token) in enumerate(both):
            inner[f"feature{k}"], inner[f"cls{k}"] = patches.flatten(2).mT, class_token
        return both if kwargs.get("return_class_token") else [patches for patches, _ in both]

    model.backbone.get_intermediate_layers = recorded
    if version == "v1":
        for k, block in enumerate(model.head.upsample_blocks):
            block[-1].register_forward_hook(lambda m, a, o, k=k: inner.update({f"upsample{k}": o}))
        model.head.register_forward_pre_hook(lambda m, a: inner.update(size=list(a[1])))
    return inner


def model_forward(case, z, tmp_path):
    model = filled_model(case)
    assert sum(p.numel() for p in model.parameters()) == case["num_parameters"]
    image = tensor(draw(case["input"])).requires_grad_()
    inner = watch(model, case["model_version"])
    factor = case["inputs_spec"]["scalar_factor"]
    out = model(image, case["num_tokens"])
    scalar = 0
    for key, weight in case["inputs_spec"]["output_weights"].items():
        scalar = scalar + factor * (out[key] * tensor(draw(weight))).mean()
    scalar.backward()
    out |= inner
    for key, entry in case["outputs"].items():
        if key != "grad_image":
            close(flat(out[key], entry["flat_stride"]), z[key], scale_tol=2e-4, what=key)
    if "resized_hw" in case:
        assert out["size"] == case["resized_hw"]
    close(scalar.item(), case["scalar"], rtol=1e-3, atol=1e-4, what="scalar")
    gradients = {name: parameter.grad for name, parameter in model.named_parameters()}
    idle = {name for name, gradient in gradients.items() if gradient is None}
    assert idle == set(case["params_without_grad"])
    grad = flat(image.grad, case["outputs"]["grad_image"]["flat_stride"])
    close(grad, z["grad_image"], scale_tol=2e-3, what="gradient of the image")
    floor = 1e-6 * max(case["grad_norms"].values())
    for name, value in case["grad_norms"].items():
        what = f"norm of the gradient of {name}"
        close(gradients[name].norm(), value, atol=2e-3 * max(value, floor), what=what)


def infer_post(case, z, tmp_path):
    cases = zip(case["cases"], case["inputs_spec"]["cases"], strict=True)
    for i, (entry, spec) in enumerate(cases):
        p = spec["points"]
        points = scene(p["scene"])["points"] * np.float32(p["scale"]) + np.float32(p["add"])
        points = tensor(points + draw(p["noise"]))[None]
        mask = tensor(draw(spec["mask"]))[None]
        normal = tensor(z[spec["normal"]])[None] if "normal" in spec else None
        scale = None if entry["metric_scale"] is None else torch.tensor([entry["metric_scale"]])
        options = {**entry["infer_args"], "version": entry["version"]}
        got = postprocess(points, mask, normal, scale, **options)
        close(got["intrinsics"][0], entry["intrinsics"], atol=2e-3, what=f"{i} intrinsics")
        assert int(got["mask"].sum()) == entry["mask_true"]
        for key in ("points", "depth", "normal"):
            if f"{i}.{key}" in z:
                want = z[f"{i}.{key}"]
                own = flat(got[key], case["outputs"][f"{i}.{key}"]["flat_stride"])
                assert np.array_equal(np.isfinite(own), np.isfinite(want)), (i, key)
                top = np.abs(want[np.isfinite(want)]).max()
                finite_close(own, want, f"{i} {key}", rtol=5e-3, atol=5e-3 * 0.05 * top)


def rates(optimizer, section: dict, step: int) -> list[float]:
    """Learning rate of each group at a step."""
    found = []
    for group in optimizer.param_groups:
        peak = group.setdefault("initial_lr", group["lr"])
        found.append(peak * lr_factor(step, math.inf, group, Config({"lr_scheduler": section})))
    return found


def lr_schedule(case, z, tmp_path):
    layers = nn.ModuleDict({"backbone": nn.Linear(2, 2), "head": nn.Linear(2, 2)})
    optimizer = build_optimizer(nn.ModuleDict({"model": layers}), case["optimizer"])
    check_schedule(case["lr_scheduler"], len(optimizer.param_groups))
    for step, want in case["lr"].items():
        got = rates(optimizer, case["lr_scheduler"], int(step))
        close(got, want, rtol=1e-9, what=f"step {step}")
    assert type(optimizer).__name__ == case["optimizer"]["type"]
    counts = [len(group["params"]) for group in optimizer.param_groups]
    assert counts == [2] * len(case["optimizer"]["params"])
    for key, value in case["adamw_defaults"].items():
        if key not in ("lr", "betas", "fused", "decoupled_weight_decay"):  # the last: torch 2.7 on
            assert optimizer.defaults[key] == value, key
    assert list(optimizer.defaults["betas"]) == case["adamw_defaults"]["betas"]


def train_trajectory(case, z, tmp_path):
    """Optimizer steps of a small model, which goes through a file before the last one."""
    spec = case["inputs_spec"]
    table = {}
    for name, weight in spec["weights"].items():
        function = "affine_invariant_global_loss" if name == "global" else f"{name}_loss"
        table[name] = {"function": function, "weight": weight}
        table[name]["params"] = spec.get(f"{name}_loss", {})
    scenes = [scene(s) for s in spec["scenes"]]
    whole = {"scenes": list(range(len(scenes))), "num_tokens": case.get("num_tokens")}
    micro = spec.get("micro_batches") or [whole]
    parts = [[scenes[i] for i in m["scenes"]] for m in micro]
    batches = [trajectory_batch(part, spec["image_scale"]) for part in parts]

    model = filled_model(case)
    ema = make_ema(model)
    optimizer = build_optimizer(model, case["optimizer"])
    for step, want in enumerate(case["steps"]):
        loose = 2e-3 if step == 0 else 2e-2
        if step == len(case["steps"]) - 1:
            state = {"model": model, "optimizer": optimizer, "ema": ema}
            state = {name: part.state_dict() for name, part in state.items()}
            torch.save(state, tmp_path / "state.pt")
            held = torch.load(tmp_path / "state.pt", weights_only=True, mmap=True)
            with golden.uninitialised():
                model = build(case["config"], case.get("model_version", "v1"))
            model.load_state_dict(held["model"])
            ema = make_ema(model)
            ema.load_state_dict(held["ema"])
            optimizer = build_optimizer(model, case["optimizer"])
            optimizer.load_state_dict(held["optimizer"])
        lr = rates(optimizer, case["lr_scheduler"], step)
        close(lr, want["lr"], rtol=1e-9, what=f"step {step} lr")
        for group, rate in zip(optimizer.param_groups, lr, strict=True):
            group["lr"] = rate
        total = 0.0
        for m, batch, entry in zip(micro, batches, want.get("micro", [want]), strict=True):
            out = model(batch["image"], m["num_tokens"])
            found = losses.total_loss(out, batch, {"all": table})
            (found["loss"] / len(micro)).backward()
            total += found["loss"].item() / len(micro)
            close(found["loss"].item(), entry["loss"], rtol=loose, what=f"step {step} loss")
            weights = spec["weights"].items()
            parts = np.stack([found[name].detach().numpy() / w for name, w in weights], 1)
            theirs = np.array(entry["parts"])[:, : parts.shape[1]]
            close(parts, theirs, rtol=loose, atol=1e-4, what=f"step {step} loss terms")
        close(total, want["loss"], rtol=loose, what=f"step {step} loss")
        norm = nn.utils.clip_grad_norm_(model.parameters(), spec["clip_norm"]).item()
        what = f"step {step} gradient norm"
        close(norm, want["grad_norm_before_clip"], rtol=max(loose, 1e-2), what=what)
        optimizer.step()
        optimizer.zero_grad()
        update_ema(ema, model, case["ema_decay"] if step else 0.0, is_bad=torch.tensor(False))
    for key, entry in case["outputs"].items():
        which, _, name = key.partition(".")
        own = (ema if which == "ema" else model).state_dict()[name]
        close(flat(own, entry["flat_stride"]), z[key], atol=2e-3 * entry["absmax"], what=key)


def trajectory_batch(scenes: list[dict], scale: float) -> dict:
    depth = tensor(np.stack([s["depth"] for s in scenes]))
    images = np.stack([s["image"].transpose(2, 0, 1) for s in scenes])
    return {
        "image": tensor(images * np.float32(scale)),
        "depth": depth,
        "intrinsics": tensor(np.stack([s["K"] for s in scenes])),
        "depth_mask_fin": ~depth.isinf(),
        "depth_mask_inf": depth.isinf(),
        "label_type": ["all"] * len(scenes),
    }


CHECKS = [align_solvers, loss_global, loss_local, loss_local_seeded, loss_normal, infer_post]
CHECKS += [loss_metric_scale, loss_normal_map, anchor_weights, lr_schedule, train_trajectory]
CHECKS = DATA_CHECKS | {check.__name__: check for check in CHECKS}
CHECKS |= {"loss_edge": loss_normal, "loss_mask_l2": loss_mask, "loss_mask_bce": loss_mask}
CHECKS["model"] = model_forward


@pytest.mark.parametrize(
    "name",
    all_but(
        golden.names("moge"), "train_trajectory_accumulate", "loss_global_sparse", "v2_no_normal"
    ),
)
def test_case(name, tmp_path):
    case, arrays = golden.load("moge", name)
    assert case["kind"] in CHECKS, f"case {name} is of the unknown kind {case['kind']!r}"
    on_either_side(CHECKS[case["kind"]], case, arrays, tmp_path)
