name: Nightly soak

on:
  schedule:
    - cron: "23 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  soak:
    strategy:
      fail-fast: false
      matrix:
        part:
          - soak-contracts
          - soak-unit
          - soak-integration
          - soak-e2e
          - soak-services
          - test-docs
          - test-detector
          - test-kernels
          - mutants
          - coverage
          - coverage-python
          - slither
    uses: ./.github/workflows/part.yml
    with:
      part: ${{ matrix.part }}
      minutes: 300
      # Some tests create network namespaces, and mount small disks.
      container-options: --privileged
