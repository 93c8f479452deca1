"""The equations of FOLDER/docs/method.md, written down again from the pages, against loss.py with
the published configs. Symbols and numbers are the pages'.
"""

import math
import re
from itertools import permutations, product

import pytest
import torch
import torch.nn.functional as F
from runs import ROOT
from torch import Tensor

import lbm.loss
import moge.loss
import mvdiff.loss
import pi3.training.pi3x_loss
import stereo.loss
from common.config import Config, read
from lbm.model import LBM
from moge.nets.geometry import masked_nearest_resize
from mvdiff.nets.diffusion import Diffusion
from mvdiff.training.noise import add_noise, keep_conditions


@pytest.fixture(autouse=True)
def seed():
    torch.manual_seed(0)


def published(folder: str, file: str = "default.yaml") -> Config:
    return read(ROOT / folder / "configs" / file)


def assert_same(losses: dict[str, Tensor], terms: dict[str, Tensor]) -> None:
    """Each weighted term, none of which is trivially zero, and their sum."""
    for name, term in terms.items():
        assert term > 0 and losses[name].item() == pytest.approx(term.item(), rel=2e-4), name
    assert losses["loss"].item() == pytest.approx(sum(terms.values()).item(), rel=2e-4)


def bce(logit: Tensor, target: Tensor) -> Tensor:
    target = target.float()
    return -target * F.logsigmoid(logit) - (1 - target) * F.logsigmoid(-logit)


def angle(a: Tensor, b: Tensor) -> Tensor:
    return torch.atan2(torch.linalg.cross(a, b).norm(dim=-1) + 1e-12, (a * b).sum(-1))


def h(theta: Tensor, alpha: float) -> Tensor:
    theta = theta.clamp(math.radians(alpha), math.radians(90))
    beta = math.radians(3)
    return torch.where(theta < beta, theta**2 / (2 * beta), theta - beta / 2)


def normal_term(predicted: Tensor, true: Tensor, valid: Tensor) -> Tensor:
    """L_normal of moge and pi3, for points (N, H, W, 3)."""
    first, second = slice(None, -1), slice(1, None)
    corners = [(slice(None), *corner) for corner in product((first, second), repeat=2)]
    triangles = []
    for left_out in range(4):
        a, b, c = corners[:left_out] + corners[left_out + 1 :]
        normals = [torch.linalg.cross(p[b] - p[a], p[c] - p[a]) for p in (predicted, true)]
        triangles.append(torch.where(valid[a] & valid[b] & valid[c], h(angle(*normals), 1), 0))
    return torch.stack(triangles).mean() / max(valid.shape[1:])


def rays(height: int, width: int, focal: float) -> Tensor:
    """(H, W, 3), with z = 1, through the centres of the pixels of a centred camera."""
    y, x = torch.meshgrid(torch.arange(height) + 0.5, torch.arange(width) + 0.5, indexing="ij")
    return torch.stack([(x - width / 2) / focal, (y - height / 2) / focal, torch.ones_like(x)], -1)


# ------------------------------------------------------------------------------ lbm


@pytest.mark.expensive
@torch.no_grad()
def test_lbm():
    cfg = published("lbm")
    model = LBM(**cfg.model | {"input_size": (32, 32), "embed_dim": 16})
    maps = []
    for layer in model.transformer.layers:
        layer.register_forward_hook(lambda _, given, out: maps.append(out["correlation"]))
    p = 32 * torch.rand(2, 4, 40, 2)
    v = torch.rand(2, 4, 40) < 0.7
    queries = torch.cat([torch.randint(3, (2, 40, 1)), p[:, 0]], -1)
    out = model(255 * torch.rand(2, 4, 3, 32, 32), queries, p)
    batch = {"queries": queries, "visible": v}
    losses = lbm.loss.total_loss(out, batch, cfg.loss, cfg.loss_after_query)

    S = torch.arange(4)[:, None] > queries[:, None, :, 0]
    V = S & v
    c = (p[..., 1] // 4 * 8 + p[..., 0] // 4).long()
    p_hat = out["cell"] + out["offset"]
    m = lambda x: ~v | ((x - p).norm(dim=-1) > 8)
    cls = 0
    for layer in range(3):
        C = torch.stack(maps[layer::3], 1)
        cls += -(C / 0.05).log_softmax(-1).gather(-1, c[..., None])[V].mean() / 3
    cand = 0
    for k in range(13):
        u, q = out["candidate_uncertainty"][..., k], out["candidates"][..., k, :]
        cand += bce(u, m(q))[S].mean() / 13
    terms = {
        "classification": 3 * cls,
        "regression": (p_hat - p).abs().sum(-1).clamp(max=8)[V].mean(),
        "visibility": bce(out["visibility"], v)[S].mean(),
        "uncertainty": bce(out["uncertainty"], m(p_hat))[S].mean(),
        "candidates": cand,
    }
    assert_same(losses, terms)


# ------------------------------------------------------------------------------ stereo


def test_stereo():
    cfg = published("stereo")
    assert (cfg.train_iters, cfg.data.max_disparity or cfg.model.max_disp) == (22, 416)
    d = 4 * torch.rand(2, 16, 24) - 0.5  # errors on both sides of 1
    known = torch.rand(d.shape) < 0.8
    out = {"init": torch.rand(2, 1, 4, 6), "preds": list(4 * torch.rand(22, 2, 1, 16, 24))}
    batch = {"disparity": d, "disparity_mask": known, "label": torch.zeros(2)}
    losses = stereo.loss.total_loss(out, batch, cfg.loss)

    counts = known & (d > 0)
    x = (4 * F.interpolate(out["init"], scale_factor=4, mode="bilinear")[:, 0] - d).abs()
    L = torch.where(x < 1, x**2 / 2, x - 1 / 2)[counts].mean()
    for k, d_k in enumerate(out["preds"], 1):
        L += 0.9 ** (22 - k) * (d_k[:, 0] - d).abs()[counts].mean()
    assert_same(losses, {"sequence": L})


# ------------------------------------------------------------------------------ moge

R = 6  # samples along a side: few enough to try every fit


def align(p_hat: Tensor, p: Tensor, a: Tensor, valid: Tensor, axes: Tensor):
    """(s, t) of maps (H, W, ...), by trying every fit. axes (3,): 1 for those with a shift."""
    found, index = masked_nearest_resize(valid, (R, R))
    p_hat, p, a = (x.flatten(0, 1)[index[found]].double() for x in (p_hat, p, a))
    fits = []
    for start, goal in zip(p_hat * axes, p * axes, strict=True):
        scales = ((p - goal) / (p_hat - start)).nan_to_num(1.0).view(-1, 1, 1)
        errors = a[:, None] * (scales * (p_hat - start) + goal - p).abs()
        cost, best = errors.clamp(max=1).sum((1, 2)).min(0)
        s = scales[best].item()
        fits.append((cost.item(), s, goal - s * start))
    return min(fits, key=lambda fit: fit[0])[1:]


def local_term(p_hat: Tensor, p: Tensor, valid: Tensor, focal: float, s: float, params: dict):
    diagonal = math.hypot(*valid.shape)
    level = params["level"]
    extent = math.ceil(diagonal / (2 * level))
    z_bar = 1 / (1 / p[valid][:, 2]).mean()
    patches = []
    for j in params["anchors"][0].tolist():
        y, x = divmod(j, valid.shape[1])
        square = slice(y - extent, y + extent + 1), slice(x - extent, x + extent + 1)
        radius = p[y, x, 2] / (2 * level * focal / diagonal)
        B = valid[square] & ((p[square] - p[y, x]).norm(dim=-1) <= radius)
        s_j, t_j = align(p_hat[square], p[square], B / radius, B, torch.ones(3))
        error = (s_j * p_hat[square] + t_j - p[square]).abs().sum(-1)
        loss = (B * error / (3 * p[square][..., 2].clamp(min=0.1 * z_bar))).mean()
        patches.append(loss * (B.sum() >= 32 and 0.1 < s_j / s < 10))
    return torch.stack(patches).mean()


@pytest.mark.expensive
@pytest.mark.parametrize("version", ["v1", "v2"])
def test_moge(version: str):
    H, W, focal = 352, 384, 400.0  # the smallest patches need 32 pixels
    z = 2 + torch.linspace(0, 0.5, W) + 0.002 * torch.rand(H, W)
    z[40:100, 170:230] *= 0.02  # so near that the weights are capped
    p = rays(H, W, focal) * z[..., None]
    p_hat = 0.5 * p + torch.tensor([0, 0, 0.3]) + 0.0005 * z[..., None] * torch.randn(H, W, 3)
    p_hat[200:240, 100:140] *= 30  # a patch whose scale is off
    anchors = torch.tensor([[70 * W + 200, 150 * W + 250, 220 * W + 120]])
    kind = torch.rand(H, W)
    kind.view(-1)[anchors] = 1
    valid, sky = kind > 0.06, kind < 0.03
    n, n_hat = F.normalize(torch.randn(2, H, W, 3), dim=-1)
    logit = torch.randn(H, W)
    out = {"points": p_hat, "mask": logit.sigmoid()}
    if version == "v2":
        out |= {"mask_logit": logit, "normal": n_hat, "metric_scale": torch.tensor(3.0)}
    batch = {
        "depth": z.masked_fill(~valid, torch.nan).masked_fill(sky, torch.inf),
        "intrinsics": torch.tensor([[focal / W, 0, 0.5], [0, focal / H, 0.5], [0, 0, 1]]),
        "depth_mask_fin": valid,
        "depth_mask_inf": sky,
        "normal": n.masked_fill(~valid[..., None], torch.nan),
        "is_metric": torch.tensor(True),
    }
    table = published("moge", f"{version}.json").loss
    table.synthetic["global"].params["align_resolution"] = R
    for level in (4, 16, 64):
        table.synthetic[f"patch_{level}"].params.update(align_resolution=R, anchors=anchors)
    out = {name: value[None] for name, value in out.items()}
    batch = {name: value[None] for name, value in batch.items()} | {"label_type": ["synthetic"]}
    losses = moge.loss.total_loss(out, batch, table)

    s, t = align(p_hat, p, 1 / z, valid, torch.tensor([0, 0, 1]))
    w = (1 / z).clamp(max=10 * (1 / z)[valid].mean())
    terms = {"global": (valid * w / 3 * (s * p_hat + t - p).abs().sum(-1)).mean()}
    for name in ("patch_4", "patch_16", "patch_64"):
        terms[name] = local_term(p_hat, p, valid, focal, s, table.synthetic[name].params)
    if version == "v1":
        terms["normal"] = normal_term(p_hat[None], p[None], valid[None])
        terms["mask_l2"] = ((valid | sky) * (logit.sigmoid() - valid.float()) ** 2).mean()
    else:
        right = h(angle(p_hat.diff(dim=1), p.diff(dim=1)), 0.1) * (valid[:, 1:] & valid[:, :-1])
        down = h(angle(p_hat.diff(dim=0), p.diff(dim=0)), 0.1) * (valid[1:] & valid[:-1])
        terms["normal"] = (right.mean() + down.mean()) / (2 * max(H, W))
        terms["mask"] = 0.1 * ((valid | sky) * bce(logit, valid)).mean()
        terms["normal_map"] = 0.1 * (valid * angle(n_hat, n) ** 2).mean()
        terms["metric_scale"] = 0.1 * torch.tensor(math.log(3.0) - math.log(s)) ** 2
    assert_same(losses, terms)


@pytest.mark.rule
@pytest.mark.parametrize("number, version", [(0, "v1"), (1, "v2")])
def test_moges_table_of_label_types(number: int, version: str):
    table = published("moge", f"{version}.json").loss
    page = (ROOT / "moge" / "docs" / "method.md").read_text("utf-8")
    rows = {
        "global": ["global"],
        "level 4": ["patch_4"],
        "level 16": ["patch_16"],
        "level 64": ["patch_64"],
        "surface, normals": ["normal", "normal_map"],
        "mask, scale": ["mask_l2", "mask", "metric_scale"],
    }
    for title, names in rows.items():
        patches, sides, *labels = re.search(rf"^\| {title} \|(.*)\|$", page, re.M)[1].split("|")
        for name in table.synthetic.keys() & names:
            entry = table.synthetic[name]
            users = [label for label in table if table[label].get(name) == entry]
            assert users == ["synthetic", *re.findall(r"\w+", labels[number])]
            if "params" in entry:
                assert entry.params.align_resolution == int(sides.split(",")[number])
                assert str(entry.params.get("num_patches", "")) == patches.strip()


# ------------------------------------------------------------------------------ pi3


def random_poses(*shape: int) -> Tensor:
    poses = torch.eye(4).repeat(*shape, 1, 1)
    turn = torch.randn(*shape, 3, 3)
    poses[..., :3, :3] = torch.linalg.matrix_exp(turn - turn.mT)
    poses[..., :3, 3] = 0.2 * torch.randn(*shape, 3)
    return poses


def best_scale(p_hat: Tensor, p: Tensor, w: Tensor) -> Tensor:
    """Of points (n, 3), by trying every scale that matches one coordinate."""
    scales = (p / p_hat).flatten()
    errors = (scales[:, None, None] * p_hat - p).double().abs().sum(-1)
    return scales[(w * errors).sum(1).argmin()].abs()


def pose_terms(T_hat: Tensor, T: Tensor, s: Tensor, u: Tensor, pairs: list) -> list[Tensor]:
    """10 L_trans and 0.1 L_rot, of poses (B, N, 4, 4)."""
    found = torch.stack([T_hat[:, a].inverse() @ T_hat[:, b] for a, b in pairs])
    true = torch.stack([T[:, a].inverse() @ T[:, b] for a, b in pairs])
    x = (s[:, None] * found[..., :3, 3] - true[..., :3, 3] / u[:, None]).abs()
    rho = torch.where(x < 0.1, x**2 / 2, 0.1 * (x - 0.05))
    trace = torch.einsum("...ii", found[..., :3, :3].mT @ true[..., :3, :3])
    return [10 * rho.mean(), 0.1 * ((trace - 1) / 2).acos().mean()]


@pytest.mark.parametrize("network", ["pi3", "pi3x"])
def test_pi3(network: str):
    cfg = published("pi3")
    B, N, H, W = 2, 3, 10, 12
    z = 2 + 0.05 * torch.rand(B, N, H, W)
    z[..., 0, :3] = 0.1  # a depth edge, and so near that the weights are capped
    order = torch.arange(N * H * W).view(N, H, W).expand(B, -1, -1, -1)
    valid = order % (H * W) < torch.tensor([96, 80, 80])[:, None, None]  # 256 divides 4096
    r = rays(H, W, 9.0)
    metres = r * (z * valid)[..., None]
    p_hat = 0.4 * r * z[..., None] + 0.02 * torch.randn(B, N, H, W, 3)
    T, T_hat = random_poses(2, B, N)
    sky = torch.rand(B, N, H, W) < 0.5
    c_hat = torch.randn(B, N, H, W)
    out = {"local_points": p_hat, "camera_poses": T_hat, "conf": c_hat[..., None]}
    batch = {"local_points": metres, "poses": T, "mask": valid, "sky": sky}
    batch["has_normals"] = torch.tensor([True, False])
    if network == "pi3x":  # its points and poses are in metres
        m_hat = torch.tensor([1.5, 3.0])
        out |= {"metric": m_hat, "rays": torch.rand(B, N, H, W, 3) + 0.5}
        out["local_points"] = m_hat.view(B, 1, 1, 1, 1) * p_hat
        out["camera_poses"] = T_hat.clone()
        out["camera_poses"][..., :3, 3] *= m_hat.view(B, 1, 1)
        batch["intrinsics"] = torch.tensor([[9, 0, W / 2], [0, 9, H / 2], [0, 0, 1]])
        batch["in_metres"] = torch.tensor([False, True])
        batch["with_pose"] = torch.tensor([True, True, False]).expand(B, N)
        batch["with_depth"] = torch.rand(B, N, H, W) < 0.5
    losses = pi3.training.pi3x_loss.total_loss(out, batch, cfg.loss, cfg.conf_target)

    distance = metres.norm(dim=-1)
    if network == "pi3":
        world = torch.einsum("bnij, bnhwj -> bnhwi", T[..., :3, :], F.pad(metres, (0, 1), value=1))
        distance = (world - T[:, :1, None, None, :3, 3]).norm(dim=-1)
    u = distance[valid].view(B, -1).mean(1)
    p = metres / u.view(B, 1, 1, 1, 1)
    z = p[..., 2]
    mean_depth = z.sum((2, 3), keepdim=True) / valid.sum((2, 3), keepdim=True)
    w = 1 / torch.maximum(z, mean_depth / 10)
    s = torch.stack([best_scale(p_hat[b][v], p[b][v], w[b][v]) for b, v in enumerate(valid)])
    aligned = s.view(B, 1, 1, 1, 1) * p_hat
    e = w / 3 * (aligned - p).abs().sum(-1)
    span = F.max_pool2d(z, 3, 1, 1) + F.max_pool2d(-z, 3, 1, 1)
    terms = {"normals": normal_term(aligned[0], p[0], (valid & (span <= 0.03 * z))[0])}
    pairs = list(permutations(range(N), 2))
    if network == "pi3":
        target = e < 0.02
        terms["points"] = e[valid].mean()
    else:
        target = torch.exp(-50 * e)
        depth = w * (aligned[..., 2] - z).abs()
        terms["rays"] = (out["rays"] / out["rays"][..., 2:] - r)[..., :2].abs().mean()
        terms["depth"] = depth[valid].mean()
        terms["given_depth"] = depth[valid & batch["with_depth"]].mean()
        terms["metric"] = ((1 + m_hat) / (1 + s * u))[1].log() ** 2
        given = [(0, 1), (1, 0)]
        terms["given_translation"], terms["given_rotation"] = pose_terms(T_hat, T, s, u, given)
        pairs = [pair for pair in pairs if pair not in given]
    terms["translation"], terms["rotation"] = pose_terms(T_hat, T, s, u, pairs)
    conf = bce(c_hat, target)[valid].mean() + bce(c_hat, torch.zeros(()))[sky & ~valid].mean()
    terms["confidence"] = 0.05 * conf
    assert_same(losses, terms)


# ------------------------------------------------------------------------------ mvdiff


def test_mvdiff():
    cfg = published("mvdiff")
    mean, std, draw, epsilon, epsilon_hat = torch.randn(5, 3, 2, 6, 4, 4, 4)
    t = torch.tensor([0, 20, 100, 300, 700, 999]).view(3, 2, 1)
    encoded = {"mean": mean, "std": std, "condition_mean": mean[:, 0, 0]}
    encoded["embedding"] = torch.randn(3, 8)
    draws = {"target": draw, "noise": epsilon, "t": t, "drop": torch.rand(3, 1, 1)}
    diffusion = Diffusion()
    batch = add_noise(encoded, draws, diffusion, cfg.noise)
    out = {"prediction": epsilon_hat}
    losses = mvdiff.loss.total_loss(out, batch, diffusion.prediction_type, **cfg.loss)

    beta = torch.linspace(0.00085**0.5, 0.012**0.5, 1000, dtype=torch.float64) ** 2
    alpha = (1 - beta).cumprod(0)[t][..., None, None, None]
    x_t = alpha.sqrt() * (mean + std * draw) + (1 - alpha).sqrt() * epsilon
    snr = alpha / (1 - alpha)
    torch.testing.assert_close(batch["noisy"], x_t.float())
    L = (snr.clamp(max=5) / snr * (epsilon_hat - epsilon) ** 2).mean()
    assert_same(losses, {"denoising": L})

    uniform = (torch.arange(100) + 0.5) / 100
    latent, embedding = keep_conditions(uniform, cfg.noise.drop_rate, cfg.noise.drop_rule)
    assert (2 * latent + embedding).long().bincount().tolist() == [5, 5, 5, 85]
