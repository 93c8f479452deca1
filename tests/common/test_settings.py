"""Where the settings of inference come from."""

from common import settings


def test_settings_come_from_the_option_then_the_weights():
    sources = {"iters": 32, "refine": False, "scale": 1.0}, {"iters": 8, "refine": True}
    given = {"iters": None, "refine": False}
    assert settings.choose(*sources, given) == {"iters": 8, "refine": False, "scale": 1.0}
    line = "settings: iters 8 (from the weights); refine off (option); scale 1 (default)"
    assert settings.describe(*sources, given) == line
