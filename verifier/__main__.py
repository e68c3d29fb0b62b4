"""`torchrun --nproc-per-node 4 -m verifier NAME` runs `sentinel run verifier NAME --num-devices 4`."""

from sentinel_market.cli.main import main_under_torchrun

if __name__ == "__main__":
    main_under_torchrun("verifier")
