"""lbm/model.py and its transformer: memories, training passes, and the ways to track."""

import math
import warnings
from functools import partial
from unittest import mock

import numpy as np
import pytest
import runs
import torch
import torch.nn.functional as F
from allocations import peak_of
from runs import ROOT
from tiny_lbm import SIZE, WEIGHTS, assert_same, clip, forward_pass, small

import lbm.model
from common.files.images import read_image
from lbm import export
from lbm.model import LBM, Tracker
from lbm.nets import backbone, deform_attn, transformer
from lbm.nets.recompute import recompute
from lbm.nets.tracks import Tracks
from lbm.speed import capture_step

NARROW = """
import torch
from lbm.nets.backbone import Backbone
backbone = Backbone((32, 32), 8)
for _ in range(20):
    backbone(torch.rand(2, 3, 32, 32)).square().mean().backward()
"""


@pytest.mark.expensive
def test_a_narrow_backbone_trains_within_its_memory():
    """oneDNN has written beyond it on processors without AVX-512. This library of glibc's ends a
    process where that has happened.
    """
    checked = {"MALLOC_CHECK_": "3", "LD_PRELOAD": "libc_malloc_debug.so.0"}
    process = runs.start("-c", runs.QUICK_START + NARROW, **checked)
    output = process.communicate()[0]
    assert process.returncode == 0, output


def test_points_without_any_memory_keep_their_token():
    layer = small().eval().transformer.layers[0]
    x = torch.randn(1, 3, 32, requires_grad=True)
    entries = torch.randn(2, 1, 3, 3, 32)
    ignore = torch.tensor([[[True] * 3, [True, False, True], [False] * 3]])
    out = layer.recall(x, transformer.Memory(*entries, ignore), ignore)
    assert torch.equal(out[:, 0], x[:, 0]) and not torch.equal(out[:, 1], x[:, 1])
    changed = entries.clone()
    changed[:, :, 1, 2] += 1  # ignored
    again = layer.recall(x, transformer.Memory(*changed, ignore), ignore)
    assert torch.equal(again, out)
    assert torch.autograd.grad(out.sum(), x)[0].isfinite().all()


def test_memory_size_changes_a_copy_only():
    model = small().train()
    before = {k: v.clone() for k, v in model.state_dict().items()}
    longer = model.with_memory_size(7)
    assert longer.transformer.layers[0].stream_time_emb.shape == (1, 8, 32) and not longer.training
    assert model.training and all(torch.equal(before[k], v) for k, v in model.state_dict().items())
    same = model.with_memory_size(model.memory_size).state_dict()
    assert all(torch.equal(before[k], same[k]) for k in before)


def test_every_module_is_called_and_every_trained_parameter_gets_a_gradient():
    """What a user replaces takes effect: LoRA, hooks, quantised layers."""
    model = small().train()
    called = set()
    for name, module in model.named_modules():
        module.register_forward_hook(lambda *_, name=name: called.add(name))
    forward_pass(model, clip())[1]["loss"].backward()
    owners = {name.rpartition(".")[0] for name, _ in model.named_parameters()}
    leaves = {name for name in owners if not list(model.get_submodule(name).children())}
    assert leaves and leaves <= called
    assert all(p.requires_grad == (p.grad is not None) for p in model.parameters())
    frozen = {name for name, p in model.named_parameters() if not p.requires_grad}
    assert frozen == {f"transformer.layers.1.reference_rho.{name}" for name in ("weight", "bias")}


@pytest.mark.expensive
def test_inputs_are_not_modified_and_uint8_equals_float():
    model = small().eval()
    batch = clip()
    copies = {name: value.clone() for name, value in batch.items()}
    out = forward_pass(model, batch)[0]
    same = forward_pass(model, batch | {"video": batch["video"].float()})[0]
    model.inference(batch["video"], batch["queries"])
    assert all(torch.equal(copies[name], batch[name]) for name in batch)
    assert all(torch.equal(out[name], same[name]) for name in out)


@pytest.mark.expensive
def test_clips_of_another_size_have_the_same_losses_and_places():
    """A clip of your own need not have the network's size, and its tracks are in its pixels."""
    batch = clip()
    large = dict(batch, queries=batch["queries"] * torch.tensor([1, 2, 2]))
    large |= {"tracks": 2 * batch["tracks"], "video": batch["video"].repeat_interleave(2, 3)}
    large["video"] = large["video"].repeat_interleave(2, 4)  # the network's size gives `batch`
    (out, losses), (wide, again) = (forward_pass(small().eval(), clips) for clips in (batch, large))
    assert_same(again.values(), losses.values(), 1e-5)
    assert_same([wide["points"]], [2 * out["points"]], 1e-5)


@pytest.mark.expensive
def test_recomputing_gives_the_same_gradients_and_statistics(monkeypatch):
    """With dropout and random masks: the second pass repeats the first, and counts no batch
    twice.
    """

    def gradients(**config):
        model = small(**config).train()
        torch.manual_seed(7)
        for _ in range(2):  # the second shows whether the first left the batch norms as they were
            model.zero_grad()
            losses = forward_pass(model, clip(b=1, t=3))[1]
            losses["loss"].backward()
        grads = [p.grad for p in model.parameters() if p.requires_grad]
        return losses["loss"], grads, list(model.buffers())

    plain, checkpointed = gradients(), gradients(checkpointing=True)
    for module in (backbone, deform_attn, transformer):
        monkeypatch.setattr(module, "recompute", partial(recompute, on_cpu=True))  # as on a GPU
    on_gpu = gradients()
    for value, grads, buffers in (checkpointed, on_gpu):
        assert torch.equal(value, plain[0])
        assert_same(grads, plain[1], 1e-5)
        statistics = [(a, b) for a, b in zip(buffers, plain[2], strict=True) if a.ndim == 1]
        assert len(statistics) > 20 and all(torch.equal(a, b) for a, b in statistics)


@pytest.mark.expensive
def test_bf16_is_close_to_float32():
    model = small().eval()
    batch = clip()
    want = forward_pass(model, batch)[1]
    with torch.autocast("cpu", torch.bfloat16):
        got = forward_pass(model, batch)[1]
        # What tells the best cells apart stays in float32, which PyTorch's versions see differently
        assert transformer.unit_vectors(torch.ones(2, 4).bfloat16()).dtype == torch.float32
    assert got["loss"].dtype == torch.float32
    for name in WEIGHTS:
        assert abs(got[name] - want[name]) < 0.05 * want[name].abs() + 0.05, name
    got["loss"].backward()
    assert all(p.grad.isfinite().all() for p in model.parameters() if p.grad is not None)


@pytest.mark.gpu
def test_cuda_graphs_give_the_same_gradients_and_statistics():
    """Of two batches, accumulated."""
    batches = [clip(b=1, t=2, seed=seed) for seed in (0, 1)]
    results = []
    for graphs in (False, True):
        model = small(num_layers=2, dropout=0.0, random_memory_mask_drop=0.0).cuda().train()
        if graphs:
            capture_step(model, 1, 2, batches[0]["queries"].shape[1], None)
        for batch in batches:
            batch = {name: value.cuda() for name, value in batch.items()}
            forward_pass(model, batch)[1]["loss"].backward()
        gradients = [p.grad.flatten() for p in model.parameters() if p.requires_grad]
        results.append([torch.cat(gradients), *model.backbone.buffers()])
    assert_same(results[1], results[0], 1e-4)


@pytest.mark.parametrize("slots, remembered", [(5, True), (1, False)])
def test_both_forms_of_attention_agree(slots, remembered):
    torch.manual_seed(0)
    attention = transformer.Attention(16, 4, dropout=0.0).double()
    torch.nn.init.normal_(attention.in_proj_bias)
    shapes = (2, 3, 16), (2, 3, slots, 16), (1, slots, 16)
    query, memory, time = (torch.randn(shape).double().requires_grad_() for shape in shapes)
    mask = transformer.IGNORED * (torch.rand(2, 3, slots) < 0.4).double()
    given = (query, memory, mask, time) if remembered else (query, memory, None, None)
    leaves = [query, memory, attention.in_proj_weight, attention.in_proj_bias]
    leaves += [time] if remembered else []
    results = []
    for read in (attention.read_fused, attention.read_unprojected):
        out = read(*given)
        results.append([out, *torch.autograd.grad(out.square().sum(), leaves)])
    torch.testing.assert_close(results[0], results[1])


@pytest.mark.gpu
def test_fused_attention_in_16_bits():
    """At the published size, with some points that have nothing to remember."""
    torch.manual_seed(0)
    attention = transformer.Attention(256, 4, dropout=0.0).cuda()
    query = torch.randn(2, 64, 256, device="cuda", requires_grad=True)
    memory = torch.randn(2, 64, 12, 256, device="cuda", requires_grad=True)
    ignore = torch.rand(2, 64, 12, device="cuda") < torch.linspace(0, 1.2, 64).cuda()[:, None]
    given = query, memory, transformer.IGNORED * ignore, torch.randn(1, 12, 256, device="cuda")
    results = []
    for read, half in ((attention.read_fused, True), (attention.read_unprojected, False)):
        with torch.autocast("cuda", torch.float16, enabled=half):
            out = torch.where(ignore.all(-1, keepdim=True), 0.0, read(*given).float())
        results.append([out, *torch.autograd.grad(out.square().sum(), [query, memory])])
    assert_same(results[0], results[1], 1e-2)


def test_the_constructor_refuses_what_would_fail_later():
    wrong = {"input_size": (66, 96), "num_layers": 1, "embed_dim": 70, "msda": "cuda"}
    for key, value in wrong.items():
        with pytest.raises(ValueError, match=key):
            small(**{key: value})


# ------------------------------------------------------------------------------ tracking


@pytest.mark.expensive
def test_stream_equals_inference():
    """Inference tracks through frame 0 as well: so does the stream here. What inference says of
    that frame are the queries.
    """
    model = small().eval()
    batch = clip(b=1, t=6)
    video, queries = batch["video"], batch["queries"]
    queries[..., 0] = 0
    want = model.inference(video, queries)
    tracker = Tracker(model, queries[0, :, 1:], video[0, 0])
    assert want["visible"][0, 0].all() and not want["uncertainty"][0, 0].any()
    assert torch.equal(want["points"][0, 0], queries[0, :, 1:])
    tracker.step(video[0, 0])
    for t in range(1, 6):
        got = tracker.step(video[0, t])
        for name in ("points", "uncertainty"):
            assert_same([got[name]], [want[name][0, t]], 1e-4)
        assert torch.equal(got["visible"], want["visible"][0, t])


def test_points_come_and_go():
    model = small().eval()
    batch = clip(b=1, t=5)
    video, points = batch["video"][0], batch["queries"][0, :, 1:]
    tracker = Tracker(model, points, video[0])
    tracker.step(video[1])
    new = torch.tensor([[10.0, 12.0], [40.0, 20.0]])
    remove = torch.tensor([True, False, False, True, False, False])
    tracker.update(remove, new)
    got = tracker.step(video[2])["points"]
    alone = Tracker(model, new, video[1]).step(video[2])["points"]
    kept = Tracker(model, points[~remove], video[0])
    kept.step(video[1])
    assert_same([got[4:], got[:4]], [alone, kept.step(video[2])["points"]], 1e-4)


@pytest.mark.expensive
def test_many_points_are_followed_in_parts(monkeypatch):
    """A GPU's attention kernels take 65,535 at most, and a CPU's memory ends too."""
    model = small().eval()
    batch = clip(b=1, n=9)
    want = model.inference(batch["video"], batch["queries"], 5.0)
    monkeypatch.setattr(lbm.model, "POINTS", 4)
    counts = []
    model.transformer.register_forward_hook(lambda _, args, out: counts.append(args[0].shape[1]))
    got = model.inference(batch["video"], batch["queries"], 5.0)
    assert counts == [4, 4, 1] * 4
    assert_same([got["points"], got["uncertainty"]], [want["points"], want["uncertainty"]], 1e-4)


def test_no_points_at_all():
    """A video without ground truth; a stream before its first point."""
    model = small().eval()
    batch = clip(b=1)
    out = model.inference(batch["video"], batch["queries"][:, :0])
    assert out["points"].shape == (1, 4, 0, 2) and out["visible"].shape == (1, 4, 0)
    tracker = Tracker(model, torch.zeros(0, 2), batch["video"][0, 0])
    assert tracker.step(batch["video"][0, 1])["points"].shape == (0, 2)


@pytest.mark.parametrize("query", [(0.5, 3, 3), (-1, 3, 3), (4, 3, 3), (0, float("nan"), 3)])
def test_inference_refuses_queries_of_no_frame(query):
    with pytest.raises(ValueError, match="0 to 3"):
        small().eval().inference(clip(b=1)["video"], torch.tensor([[query]]))


@pytest.mark.expensive
def test_spatial_penalty_keeps_points_near():
    model = small().eval()
    for layer in model.transformer.layers:  # a bias that no loss holds
        torch.nn.init.constant_(layer.corr_conv.bias, -3.0)
    batch = clip()
    batch["queries"][..., 0] = 0
    free, far, near = (
        model.inference(batch["video"], batch["queries"], cells) for cells in (None, 1e6, 0.2)
    )
    assert_same([far["points"]], [free["points"]], 1e-3)
    jump = lambda out: (out["points"][:, 3] - out["points"][:, 2]).norm(dim=-1).mean()
    assert jump(near) < jump(free)
    model.spatial_penalty = 0.2
    own, none = (model.inference(batch["video"], batch["queries"], c) for c in (None, math.inf))
    assert_same([own["points"], none["points"]], [near["points"], free["points"]], 1e-3)


# ----------------------------------------------------------------------- kinds of frames and points

ARRAYS = [read_image(path)[:48, :80] for path in sorted((ROOT / "demo/clip").iterdir())[:5]]
BYTES = [torch.from_numpy(array.copy()).permute(2, 0, 1) for array in ARRAYS]
POINTS = torch.tensor([[20.5, 30], [64, 8.25], [40, 20]])


@pytest.fixture(scope="module")
def model() -> LBM:
    torch.manual_seed(0)
    shape = {"input_size": (64, 64), "embed_dim": 32, "num_layers": 2, "memory_size": 2}
    return LBM(**shape, visibility_threshold=0.0, spatial_penalty=2.0).eval()


def follow(model: LBM, frames: list, points=POINTS, **options) -> list[dict]:
    tracker = Tracker(model, points, frames[0], **options)
    return [tracker.step(frame) for frame in frames]


def last_points(model: LBM, frames: list) -> torch.Tensor:
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        return torch.as_tensor(follow(model, frames)[-1]["points"])


@pytest.mark.expensive
@pytest.mark.parametrize(
    "frames",
    [
        ARRAYS,
        [np.float32(it) for it in ARRAYS],
        [it / 255 for it in BYTES],
        [1.0 * it for it in BYTES],
    ],
    ids=["arrays", "float arrays", "0..1", "0..255"],
)
def test_all_kinds_of_frames_give_the_same_tracks(model, frames):
    torch.testing.assert_close(last_points(model, frames), last_points(model, BYTES))


def test_arrays_give_arrays_and_points_may_be_lists(model):
    tracker = Tracker(model, POINTS.tolist(), ARRAYS[0])
    tracker.update([True, False, False], np.array([[5.0, 6.0], [7.0, 8.0]]))
    tracker.update(np.array([False, False, True, False]), [])
    found = tracker.step(ARRAYS[1][..., :1])  # grey
    assert {name: (type(it), it.shape[0]) for name, it in found.items()} == dict.fromkeys(
        ["points", "visible", "uncertainty"], (np.ndarray, 3)
    )


def test_black_and_dark_frames_of_a_stream_in_0_to_255_stay_dark(model):
    frames = [0 * BYTES[0], BYTES[1], BYTES[2] // 200, BYTES[3] // 200]
    floats = [frame.float() for frame in frames]
    assert torch.equal(last_points(model, floats), last_points(model, frames))


@pytest.mark.parametrize(
    "frames",
    [[it / 255 for it in ARRAYS], [it / 64 - 3 for it in BYTES], [it * 256.0 for it in BYTES]],
    ids=["arrays in 0..1", "normalised", "16 bits"],
)
def test_frames_in_another_range_are_refused(model, frames):
    with pytest.raises(ValueError, match="255"):
        follow(model, frames[:2])


@pytest.mark.parametrize("mean, spread", [(0, 255), (115, 58), (0, 1 / 257)])
def test_a_clip_in_another_range_is_refused(model, mean, spread):
    video, queries = torch.stack(BYTES[:2])[None], torch.tensor([[[0.0, 30, 20]]])
    with pytest.raises(ValueError, match=r"0\.\.255"):
        model.inference((video.float() - mean) / spread, queries)
    assert model.inference(video / 30, queries)["points"].isfinite().all()


def test_points_must_be_pixels_but_may_be_rough(model):
    inference = lambda point: model.inference(BYTES[0][None, None], torch.tensor([[[0.0, *point]]]))
    for point, cause in ([0.3, 0.6], "normalised"), ([20, 70], "80x48"):  # the second is (y, x)
        with pytest.raises(ValueError, match=cause):
            Tracker(model, [point], ARRAYS[0])
        with pytest.raises(ValueError, match=cause):
            inference(point)
    rough = [[81, 49], [-1, -1], [0, 0]]  # a label just outside; padding
    assert [inference(point)["points"].flatten().tolist() for point in rough] == rough
    tracker = Tracker(model, [*rough, [9, 9], [200, 9]], ARRAYS[0])
    assert len(tracker.step(ARRAYS[1])["points"]) == 5


@pytest.mark.parametrize(
    "points",
    [[(0, 20, 10)], np.int32([[0, 20, 10]]), torch.tensor([[0, 20, 10]]), [[0, -0.3, 10]]],
)
def test_infer_takes_queries_as_lists_and_integers(model, points):
    tracks, floats = model.infer(ARRAYS[:2], points)["tracks"], np.asarray(points, np.float32)
    np.testing.assert_array_equal(tracks, model.infer(ARRAYS[:2], floats)["tracks"])
    np.testing.assert_allclose(tracks[0], floats[:, 1:])


def test_indices_are_not_taken_for_a_mask(model):
    tracker = Tracker(model, POINTS, ARRAYS[0])
    for indices in [1], [0, 1, 2], [2, 2, 0]:
        with pytest.raises(ValueError, match="mask"):
            tracker.update(indices, None)
    tracker.update([0, 1, 1], None)
    assert len(tracker.step(ARRAYS[1])["points"]) == 1


def test_a_query_before_the_video_is_refused_and_one_after_it_has_no_track(model):
    with pytest.raises(ValueError, match="frame -1 "):
        model.infer(ARRAYS[:2], [[-1, 9, 9]])
    with pytest.warns(UserWarning, match="frame 2 "):
        tracks = model.infer(ARRAYS[:2], [[2, 9, 9], [1, 9, 9]])["tracks"]
    assert np.isfinite(tracks).all(-1).tolist() == [[False, False], [False, True]]


@pytest.mark.expensive
@pytest.mark.parametrize("settings", [{}, {"memory_size": 3}])
def test_as_infer_gives_the_tracks_of_infer(model, monkeypatch, settings):
    monkeypatch.setattr(model, "inference_settings", settings)
    queries = np.column_stack([np.zeros(3), POINTS])
    wanted = model.infer(ARRAYS, queries, settings.get("memory_size", 20))
    assert np.array_equal(model.infer(ARRAYS, queries)["tracks"], wanted["tracks"])
    found = follow(model, ARRAYS, as_infer=True)
    stacked = {name: np.stack([it[name] for it in found]) for name in found[0]}
    np.testing.assert_allclose(stacked["points"][0], POINTS, atol=1e-5)
    assert np.array_equal(stacked["points"][1:], wanted["tracks"][1:])
    assert np.array_equal(stacked["visible"], wanted["visible"])
    assert np.array_equal(stacked["uncertainty"], wanted["uncertainty"])


QUERIES = torch.tensor([[[0, 20.0, 30], [0, 70, 12], [0, 48, 50]]])  # in pixels of SIZE


def grain(height: int, width: int) -> torch.Tensor:
    """A video (1, 3, 3, H, W) whose texture is as fine as its pixels."""
    return torch.tensor(np.random.default_rng(0).integers(256, size=(1, 3, 3, height, width))) * 1.0


def scaled(video) -> torch.Tensor:
    return QUERIES * torch.tensor([1, video.shape[-1] / SIZE[1], video.shape[-2] / SIZE[0]])


@pytest.mark.parametrize("way", ["inference", "Tracker", "onnx"])
def test_large_frames_are_averaged_as_in_training(way, monkeypatch):
    network = model = small(memory_size=2).eval()
    if way == "onnx":  # the graph stands in for its file, as an export takes a minute
        about = {"input_size": list(SIZE), "memory_size": 2, "embed_dim": 32}
        file = mock.Mock(side_effect=export.Graph(model), about=about)
        monkeypatch.setattr(export, "OnnxFile", mock.Mock(return_value=file))
        network = export.OnnxLBM("lbm.onnx")

    def last_of(video):
        if way == "Tracker":
            tracker = Tracker(model, scaled(video)[0, :, 1:], video[0, 0])
            return [tracker.step(frame) for frame in video[0, 1:]][-1]
        return list(network.follow(video.unbind(1), scaled(video)))[-1]

    large = grain(4 * SIZE[0], 8 * SIZE[1])
    found, wanted = last_of(large), last_of(F.avg_pool3d(large, (1, 4, 8)))
    found["points"] = found["points"] / torch.tensor([8, 4])
    torch.testing.assert_close(found, wanted)


@pytest.mark.parametrize(("way", "size"), [("forward", (256, 768)), ("inference", (256, 256))])
def test_forward_and_benchmark_frames_keep_the_official_resizing(way, size):
    model, video, seen = small().eval(), grain(*size), []
    shrunk = F.interpolate(video[0], SIZE, mode="bilinear")[None]
    with torch.no_grad(), model.backbone.register_forward_hook(lambda *it: seen.append(it[2])):
        for frames in (video, shrunk):
            getattr(model, way)(frames, scaled(frames))
    torch.testing.assert_close(*torch.cat(seen).chunk(2), atol=1e-4, rtol=1e-4)


@pytest.mark.parametrize("announced", [2000, 70])
def test_tracks_take_little_more_memory_than_their_result(announced):
    queries = np.float32([[0, 1, 1]] * 99 + [[100, 1, 1]])

    def collect():
        found = Tracks(queries, announced)
        for t in range(2000):
            seen = torch.ones(1, 100)
            found.add({"points": torch.full((1, 100, 2), t), "visible": seen, "uncertainty": seen})
        return found.result()

    peak, found = peak_of(collect)
    assert np.array_equal(found["tracks"][:, 0, 0], np.arange(2000))
    assert np.isnan(found["tracks"][:100, -1]).all() and found["visible"][:, -1].sum() == 1900
    if announced == 2000:  # else the file was wrong about its length
        assert peak < 1.1 * sum(values.nbytes for values in found.values())


def test_an_overflow_in_one_cell_shows_in_all_results():
    model = small(num_layers=2).eval()
    frames = list(np.random.default_rng(0).integers(0, 256, (2, 40, 50, 3), np.uint8))
    tracker = Tracker(model, [[9, 9]], frames[0])
    assert np.isfinite(tracker.step(frames[0])["points"]).all()

    def overflow(_, __, features):
        features[..., 0, -1, -1] = torch.inf

    model.backbone.register_forward_hook(overflow)
    found = tracker.step(frames[1])
    assert np.isnan(found["points"]).all() and np.isnan(found["uncertainty"]).all()
