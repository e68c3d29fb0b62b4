"""`torchrun --nproc-per-node 4 -m worker NAME` runs `sentinel run worker NAME --num-devices 4`."""

from sentinel_market.cli.main import main_under_torchrun

if __name__ == "__main__":
    main_under_torchrun("worker")
