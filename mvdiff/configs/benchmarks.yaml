# The protocol of `eval.py --benchmark gso`. common/scoring/benchmarks.py explains the keys.
# docs/benchmarks.md describes the protocol.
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
      These scores cannot be compared with the published ones. Wonder3D's lighting, elevation, guidance and object size
      are unknown, and the size alone can change PSNR by 3.5 dB. The released weights may not be the evaluated ones either.
      Compare models on the same renderings instead.
