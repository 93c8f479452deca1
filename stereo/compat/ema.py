from common.optim import make_ema, update_ema
