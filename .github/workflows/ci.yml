name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: true

jobs:
  ci:
    strategy:
      fail-fast: false
      matrix:
        part: [checks, services, test, test-slow]
        python: ["3.14", "3.15"]
    uses: ./.github/workflows/part.yml
    with:
      part: ${{ matrix.part }}
      python: ${{ matrix.python }}
