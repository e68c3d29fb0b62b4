"""Run a command on the simulated CUDA device. The options are the fields of `Gpu`."""

import argparse
import os
from dataclasses import fields

from testbed.simulated_cuda import Gpu, gpu_environment

parser = argparse.ArgumentParser(description=__doc__)
for field in fields(Gpu):
    flag = "--" + field.name.replace("_", "-")
    if isinstance(field.default, bool):
        parser.add_argument(flag, action=argparse.BooleanOptionalAction, default=field.default)
    else:
        parser.add_argument(flag, type=type(field.default), default=field.default)
parser.add_argument("program")
parser.add_argument("arguments", nargs=argparse.REMAINDER)
options = vars(parser.parse_args())
command = [options.pop("program"), *options.pop("arguments")]
os.execvpe(command[0], command, gpu_environment(Gpu(**options)))
