"""metrics.py: known images, foregrounds and empty masks."""

import pytest
import torch

from mvdiff import metrics
from mvdiff.training.validation import score_object


def test_metrics_of_known_pictures():
    image = torch.rand(2, 3, 32, 32)
    assert (metrics.psnr(image, image) == 100).all()
    tenth = torch.full((2,), 20.0).double()
    torch.testing.assert_close(metrics.psnr(image, image + 0.1), tenth, atol=1e-4, rtol=0)
    torch.testing.assert_close(metrics.ssim(image, image), torch.ones(2).double())
    with pytest.raises(ValueError, match="smaller than SSIM's window"):
        metrics.ssim(image[..., :8, :8], image[..., :8, :8])

    normal = torch.tensor([0.0, 0.0, 1.0]).view(3, 1, 1).expand(3, 4, 4)
    tilted = torch.tensor([0.0, 0.5, 0.75**0.5]).view(3, 1, 1).expand(3, 4, 4)
    mask = torch.ones(4, 4, dtype=torch.bool)
    error = metrics.normal_error(3 * tilted, normal, mask)
    assert error["mean"] == pytest.approx(30, abs=1e-3)
    assert error["within_22.5"] == 0 and error["count"] == 16
    assert metrics.normal_error(0 * tilted, normal, mask)["mean"] == 90
    assert metrics.normal_error(tilted, normal, ~mask) is None


def test_foregrounds_and_empty_masks():
    picture = torch.ones(1, 3, 32, 32)
    picture[:, :, 8:16, 8:24] = 0.2
    picture[:, :, 30, 30] = 0  # a speck
    found = metrics.foreground(picture)
    assert found.sum() == 8 * 16 and found[0, 8:16, 8:24].all()
    half = found.clone()
    half[:, 8:12] = False
    assert metrics.mask_iou(found, half).item() == 0.5
    assert metrics.mask_iou(found & False, half & False).item() == 1

    views = picture.expand(1, 2, 3, 32, 32)
    masks = torch.cat((found, found & False))  # the second view shows nothing
    values = score_object(views, views, masks, [True], seen=0)
    assert values["empty_masks"] == 1 and values["within_22.5"] == 1
    assert values["normal_deg"] == pytest.approx(0, abs=1e-3)
