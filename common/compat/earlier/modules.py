from ..vendored import *
import re

IMPORT = re.compile(rb"^(\s*from )(?=common\b)", re.MULTILINE)
