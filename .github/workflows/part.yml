name: One part of CI

on:
  workflow_call:
    inputs:
      part:
        description: The argument of .ci/run.
        type: string
        required: true
      python:
        type: string
        default: "3.11"
      minutes:
        type: number
        default: 60
      container-options:
        type: string
        default: ""

permissions:
  contents: read

jobs:
  run:
    runs-on: ubuntu-24.04
    # .ci/run installs its servers from Debian. `--init` reaps the processes that the tests kill.
    container:
      image: python:${{ inputs.python }}-bookworm
      options: --init --shm-size=2g ${{ inputs.container-options }}
    timeout-minutes: ${{ inputs.minutes }}
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@d7c9bd84e824b79d2af72a2d4196c7f4300d3476 # v3.0.0
        with:
          init-shell: none
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: PYTHON="$(command -v python)" .ci/run "$PART"
        env:
          PART: ${{ inputs.part }}
          # The simulated CUDA device needs a CPU build of torch.
          PIP_EXTRA_INDEX_URL: ${{ vars.TORCH_CPU_INDEX }}
