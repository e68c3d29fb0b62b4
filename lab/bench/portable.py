"""Does this machine give the known digests of the portable class and of the host's arithmetic?"""

import argparse
import json
import platform
import sys
from collections.abc import Sequence

import torch

from sentinel_market.engine.compute.classes import VECTORS_FILE
from sentinel_market.engine.compute.fusion import Implementation, use_implementation
from sentinel_market.engine.conformance.vectors import compute_digests, load_vectors, temporary_store
from sentinel_market.utils.memory import reuse_freed_memory
from sentinel_market.utils.startup import quick_exit, speed_up_imports


def check_vectors(prefixes: Sequence[str], *, write: bool) -> bool:
    """Print this machine's digests, and return whether all are the known ones."""
    kernels = torch.backends.cpu.get_cpu_capability()
    print(f"{platform.machine()}, torch {torch.__version__}, {kernels} kernels, threads: {torch.get_num_threads()}")
    vectors = load_vectors()
    known, is_equal = vectors["digests"], []
    with temporary_store():
        for name, digest in compute_digests(prefixes):
            is_equal.append(digest == known.get(name))
            print(f"{'equal  ' if is_equal[-1] else 'DIFFERS'} {digest[:16]} {name}", flush=True)
            known[name] = digest
    print(f"{sum(is_equal)} of {len(is_equal)} vectors are equal")
    if write:
        groups = [
            f' "{group}": {{\n' + ",\n".join(f'  "{name}": {json.dumps(value)}' for name, value in entries.items())
            for group, entries in vectors.items()
        ]
        VECTORS_FILE.write_text("{\n" + "\n },\n".join(groups) + "\n }\n}\n", encoding="utf-8")
    return bool(is_equal) and all(is_equal)


@quick_exit()
def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--threads", type=int, default=1)
    parser.add_argument("prefixes", nargs="*", metavar="PREFIX", help="check only the vectors that are named so")
    parser.add_argument("--compiled", action="store_true", help="compile the kernels, which takes minutes")
    parser.add_argument("--write", action="store_true", help="record the digests; raise NUMERICS_VERSION with this")
    arguments = parser.parse_args()
    speed_up_imports()
    torch.set_num_threads(arguments.threads)
    reuse_freed_memory()
    use_implementation(Implementation(compiled=arguments.compiled))
    if not check_vectors(arguments.prefixes, write=arguments.write) and not arguments.write:
        sys.exit(1)


if __name__ == "__main__":
    main()
