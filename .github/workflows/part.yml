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
        default: "3.14"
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
      image: python:${{ inputs.python }}-trixie
      options: --init --shm-size=2g ${{ inputs.container-options }}
    timeout-minutes: ${{ inputs.minutes }}
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - uses: actions/setup-node@8fccf151e3ba8038c300f83b40c8fd1e94f9c5ce # v7.2.0
        with:
          node-version-file: package.json
          package-manager-cache: false
      - uses: mamba-org/setup-micromamba@f457c30a868e4760d3a6fcea5f25dc655b8edf39 # v3.2.1
        with:
          init-shell: none
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: PYTHON="$(command -v python)" .ci/run "$PART"
        env:
          PART: ${{ inputs.part }}
