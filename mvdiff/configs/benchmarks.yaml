# The protocol of `eval.py --benchmark gso`. common/scoring/benchmarks.py explains the keys.
# Wonder3D's own protocol is not published. This one samples like Wonder3D's code and evaluates like
# SyncDreamer's: views on white, including the input view; averaged over views, then over objects.
#
# SyncDreamer's own renderings are perspective, and Wonder3D needs orthographic ones. Ours come from a
# rasteriser with sunlight and show each mesh's own front; SyncDreamer uses Blender with uniform lighting, and
# rotates some objects. Sampling follows the official code: 50 steps, eta 1, guidance 1 and 3. PSNR, Gaussian
# SSIM and LPIPS (VGG) cover all six views, on white. As in the official training, the ground truth counts
# every pixel with some alpha as object. That widens silhouettes: at 256 pixels, a method that is scored by
# another program may gain about half a decibel.
shared:
  unit: objects
  options:
    resolution: 256
    steps: 50
    eta: 1.0
    guidance: [1.0, 3.0]
    seed: 42
    domain: joint
    condition_view: front
    lpips: true
    no_check: true
    num_validation_samples: null
    limit: null

benchmarks:
  gso:
    title: Google Scanned Objects
    count: 30
    published:
      official:
        checkpoint: official
        source: arXiv 2310.15008, tables 1 and 2 (second hand)
        scores: {psnr: 26.07, ssim: 0.924, lpips: 0.065}
    note: >-
      Wonder3D's protocol is not published: its lighting, elevation and guidance are unknown, and so is whether the
      released weights are the evaluated ones. Compare models on the same renderings instead.
