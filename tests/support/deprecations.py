"""With DEPRECATIONS=error, a deprecation warning that points at the project's code is an error, in
the test processes and in the scripts that they fork.
"""

import os
import warnings

OWN = r"(__main__|common|lbm|stereo|moge|pi3|mvdiff|synth|bench|demo)(\.|$)"


def forbidden() -> list[type[Warning]]:
    if os.environ.get("DEPRECATIONS") != "error":
        return []
    return [DeprecationWarning, PendingDeprecationWarning, FutureWarning]


def forbid_if_asked() -> None:
    for category in forbidden():
        warnings.filterwarnings("error", category=category, module=OWN)
