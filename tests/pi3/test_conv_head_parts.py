"""Pi3X's head takes few views at a time, or a chunk would need more memory than estimated."""

import torch

from pi3.nets.conv_head import ConvHead


@torch.no_grad()
def test_inference_takes_four_views_at_a_time_with_the_same_result():
    torch.manual_seed(0)
    head = ConvHead(8, (2, 1), widths=(16, 16, 16)).eval()
    tokens = torch.randn(9, 2, 8)
    at_once = head.maps(tokens, 1, 2)
    views = []
    head.upsample_blocks[0].register_forward_pre_hook(lambda _, x: views.append(len(x[0])))
    torch.testing.assert_close(head(tokens, 1, 2), at_once)
    assert views == [4, 4, 1]
