"""Makes the stand-in for Python keep its bytecode in the directory that all containers share."""

import os
import sys

if os.access("/var/cache/bytecode", os.W_OK):
    sys.pycache_prefix = "/var/cache/bytecode"
    sys.dont_write_bytecode = False
