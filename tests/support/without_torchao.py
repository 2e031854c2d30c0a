"""Hide torchao, which few users have. transformers and peft import it wherever they find it.

A program imports this module before those libraries, or its job preloads it first. That saves each
process a sixth of its start.
"""

import sys

sys.modules["torchao"] = None
