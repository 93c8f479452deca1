"""pi3/nets/: geometry, rotary positions, matches, the store of features, and known cameras."""

import numpy as np
import pytest
import torch
from scipy.spatial.transform import Rotation
from torch import nn

from bench.imagined_gpu import Probe
from pi3.nets.conv_head import ConvHead, ResidualConv
from pi3.nets.feature_store import FeatureStore
from pi3.nets.geometry import nearest_rotation, transform, unproject, usual_shape
from pi3.nets.given import known_views
from pi3.nets.matches import Matches, displacements
from pi3.nets.rope import rope_tables, rotate, token_positions

K = np.array([[500.0, 0, 320], [0, 500, 240], [0, 0, 1]])
POSE = np.eye(4)
POSE[:3] = np.c_[Rotation.from_rotvec([0.1, 0.2, 0.3]).as_matrix(), [0.3, -0.1, 0.2]]
TURN = POSE * [1, 1, 1, 0] + np.diag([0, 0, 0, 1])
NOISE = 1e-6 * np.random.default_rng(0).normal(size=(4, 4))


def test_nearest_rotation():
    """It is one, nearer than others, and a derivative exists also where singular values agree."""
    g = torch.Generator().manual_seed(0)
    matrices = torch.randn(200, 3, 3, generator=g)
    R = nearest_rotation(matrices)
    assert torch.allclose(R @ R.mT, torch.eye(3).expand_as(R), atol=1e-6)
    assert (torch.linalg.det(R) > 0).all()
    distance = (R - matrices).flatten(1).norm(dim=1)
    for _ in range(20):
        small = 0.05 * torch.randn(200, 3, 3, generator=g)
        other = torch.linalg.matrix_exp(small - small.mT) @ R
        assert ((other - matrices).flatten(1).norm(dim=1) > distance).all()
    for diagonal in ((1, 1, 1), (1, 1, -1), (0, 0, 0), (1, 0, 0)):
        matrix = torch.diag(torch.tensor(diagonal).float()).requires_grad_()
        (nearest_rotation(matrix) * torch.arange(9.0).view(3, 3)).sum().backward()
        assert matrix.grad.isfinite().all()


def test_pixels_have_their_centres_at_whole_numbers_and_points_move_with_poses():
    intrinsics = torch.tensor([[2.0, 0, 1], [0, 4, 1], [0, 0, 1]])
    points = unproject(torch.full((3, 4), 8.0), intrinsics)
    assert points[1, 1].tolist() == [0, 0, 8] and points[2, 3].tolist() == [8, 2, 8]
    moved = transform(torch.tensor(POSE).float(), points)
    np.testing.assert_allclose(moved[2, 3], POSE[:3] @ [8, 2, 8, 1], atol=1e-5)


def test_the_usual_shape_has_the_median_aspect_ratio():
    wide, upright = (30, 40, 3), (40, 30, 3)
    assert usual_shape([upright, wide, wide]) == usual_shape([wide, upright]) == wide
    assert usual_shape([upright, wide, wide, upright]) == upright
    assert usual_shape([(30, 41, 3), (30, 42, 3), wide, upright, upright]) == wide


def test_rotary_products_depend_on_differences_of_positions_only():
    g = torch.Generator().manual_seed(0)
    q = torch.randn(1, 1, 32, generator=g)
    k = torch.randn(1, 1, 32, generator=g)
    at = lambda x, row, column: rotate(x, rope_tables(torch.tensor([[row, column]]), 32))
    product = lambda a, b: (at(q, *a) * at(k, *b)).sum()
    assert torch.allclose(product((3, 5), (1, 2)), product((13, 8), (11, 5)), atol=1e-4)
    assert not torch.allclose(product((3, 5), (1, 2)), product((3, 5), (2, 1)), atol=1e-2)
    assert torch.equal(at(q, 0, 0), q)


def test_rope_angles_can_be_rounded_as_published():
    """The official code rounds position x frequency to bfloat16, and then takes cosine and sine."""
    positions = token_positions(37, 37, 5)
    exact = positions[:, :, None] * 100 ** (-torch.arange(0, 32, 2).double() / 32)
    rounded = exact.bfloat16().double()
    assert (exact - rounded).abs().max() > 0.05
    for options, angles in (({}, exact), ({"angles": "activation"}, rounded)):
        row, column = angles.split(1, dim=1)
        turns = torch.cat((-row, row, -column, column), -1)
        cos, sin = rope_tables(positions, 64, dtype=torch.bfloat16, **options)
        assert cos.dtype == sin.dtype == torch.bfloat16
        assert (cos - turns.cos()).abs().max() < 2**-8  # one step of bfloat16 below 1
        assert (sin - turns.sin()).abs().max() < 2**-8


def test_matches_tell_how_far_patches_move():
    """Views of one texture, moved by two patches to the right and one down."""
    scene = torch.randn(12, 14, 256, generator=torch.Generator().manual_seed(0))
    views = torch.stack([scene[1:11, 2:12], scene[:10, :10]]).flatten(1, 2)[None]
    to_other, back = displacements(views, 10, 10)[0].unflatten(1, (10, 10))
    assert torch.allclose(to_other[:9, :8], torch.tensor([2.0, 1.0, 1.0]), atol=0.01)
    assert torch.allclose(back[1:, 2:], torch.tensor([-2.0, -1.0, 1.0]), atol=0.01)
    assert to_other[9, :, 2].max() < 0.5  # what the other view does not show
    assert not displacements(views[:, :1], 10, 10).any()


@pytest.mark.parametrize("views", [3, 13, 70])
def test_matches_in_parts_are_those_of_all_views_at_once(views):
    patches = torch.randn(2, views, 12, 8, generator=torch.Generator().manual_seed(0))
    at_once = displacements(patches, 3, 4, in_parts=False)
    torch.testing.assert_close(displacements(patches, 3, 4), at_once)


@pytest.mark.expensive
def test_memory_of_matches_is_linear_in_the_number_of_views():
    def peak(views: int) -> int:
        patches = torch.randn(views, 36, 8)
        with Probe(device="cpu") as probe:
            Matches(8)(patches, views, 6, 6)
        return probe.peak

    assert peak(128) < 2.1 * peak(64)


def test_matches_are_float32_under_autocast():
    matches = Matches(8)
    matches.embed = nn.Identity()
    patches = torch.randn(3, 36, 8)
    with torch.autocast("cpu", torch.bfloat16):
        found = matches(patches, 3, 6, 6)
    assert torch.equal(found, matches(patches, 3, 6, 6))


def test_a_store_of_features_has_a_limit():
    """Each image takes 24 + 8 bytes; what does not fit is computed each time."""
    store = FeatureStore(limit=60)
    runs = []

    def compute(images):
        runs.append(len(images))
        return ((images[:, :, 0, :4], images[:, 0, 0, :4]),)

    x = torch.arange(5.0).view(5, 1, 1, 1).expand(5, 3, 4, 4)
    for _ in range(3):
        ((patches, tokens),) = store.find(x, compute)
        assert torch.equal(patches[:, 0, 0], x[:, 0, 0, 0]) and torch.equal(tokens, x[:, 0, 0])
    assert runs == [5, 3, 3] and store.size == 64


@torch.no_grad()
def test_the_convolutional_head_takes_four_views_at_a_time_with_the_same_result():
    """Or a chunk would need more memory than estimated."""
    head = ConvHead(8, (2, 1), widths=(16, 16, 16)).eval()
    tokens = torch.randn(9, 2, 8)
    at_once = head.maps(tokens, 1, 2)
    views = []
    head.upsample_blocks[0].register_forward_pre_hook(lambda _, x: views.append(len(x[0])))
    torch.testing.assert_close(head(tokens, 1, 2), at_once)
    assert views == [4, 4, 1]


def test_intrinsics_follow_the_image_into_its_view():
    """Rays of a view twice as large, and of the middle of an image of another shape."""
    K = np.array([[50.0, 0, 44.5], [0, 50, 29.5], [0, 0, 1]])
    wide = K + np.array([[0, 0, 20], [0, 0, 0], [0, 0, 0]])
    given = known_views([(60, 90), (60, 130)], (180, 120), intrinsics=[K, wide])
    rays = given.values["rays"][0]
    assert torch.allclose(rays[0], rays[1], atol=1e-6)
    # Half a pixel to the right of the centre, as the published weights expect
    assert rays[0, 60, 90].tolist() == pytest.approx([1 / 100, 1 / 100], abs=1e-6)


@pytest.mark.parametrize(
    "given, named",
    [
        ({"intrinsics": [K, K.T]}, r"intrinsics\[1\].*transposed"),
        ({"intrinsics": [[[0.8, 0, 0.5], [0, 0.8, 0.5], [0, 0, 1]], K]}, r"intrinsics\[0\].*pixel"),
        ({"intrinsics": [[[12, 0, 0.5], [0, 12, 0.5], [0, 0, 1]], K]}, r"intrinsics\[0\].*pixel"),
        ({"poses": [POSE, POSE.T]}, r"poses\[1\].*transposed"),
        ({"poses": [POSE]}, "length 1"),
        ({"poses": [2 * POSE, None]}, r"poses\[0\].*rotation"),
        ({"depths": [np.ones((60, 60)), None]}, "does not match"),
    ],
)
def test_wrong_conditions_are_refused(given, named):
    with pytest.raises(ValueError, match=named):
        known_views([(480, 640, 3)] * 2, (28, 14), **given)


@pytest.mark.filterwarnings("error")
def test_unusual_cameras_get_no_warning():
    padded = np.r_[POSE[:3], np.ones((1, 4))]
    for pose in (POSE, POSE[:3], np.eye(4), TURN, TURN + NOISE, padded, None):
        known_views([(480, 640, 3)] * 2, (28, 14), poses=[POSE, pose])
    tile = [[500, 0, 0.5], [0, 500, 0.5], [0, 0, 1]]
    for camera in (K, tile, K + 3 * np.eye(3, k=1), K + NOISE[:3, :3], None):
        known_views([(480, 640, 3)] * 2, (28, 14), intrinsics=[K, camera])


@pytest.mark.parametrize("width, groups", [(1, 1), (8, 1), (56, 1), (64, 4), (256, 16)])
def test_a_convolutional_head_has_any_width(width, groups):
    block = ResidualConv(width)
    assert block.layers[3].num_groups == groups
    assert block(torch.randn(1, width, 3, 3)).isfinite().all()
