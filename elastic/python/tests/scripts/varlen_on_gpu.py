"""Gives libtorch's real FlashAttention the layouts of real masks.

The null runtime downloads zeros, so the masks are read on the CPU.
"""

import torch

from elastic._kernels import attention, documents, varlen
from elastic._training.determinism import require_determinism

gpu = torch.device("cuda", 0)
require_determinism(torch.nn.Identity(), gpu)
# `varlen_attn` of torch 2.16 asks only this before it takes a nondeterministic kernel.
assert not torch.backends.cuda.cudnn_sdp_enabled()
for _, mask in attention.sample_masks():
    layout = documents.find_layout(documents.summarize(mask), gpu)
    for width in (128, 256):
        options = {"device": gpu, "dtype": torch.bfloat16, "requires_grad": True}
        inputs = [torch.zeros(2, heads, 300, width, **options) for heads in (8, 4, 4)]
        varlen.attend(inputs, layout, None).sum().backward()
