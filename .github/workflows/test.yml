# `.ci/run` needs root on Debian, so GitHub runs only the linters and the tests that need no other programs.
name: Test
on:
  push:
    branches: ['**']
  pull_request:
permissions:
  contents: read
env:
  # Each new version of clippy adds warnings.
  RUSTUP_TOOLCHAIN: 1.100.1
jobs:
  lint:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@de0fac2e4500dabe0009e67214ff5f5447ce83dd # v6.0.2
        with:
          persist-credentials: false
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --component rustfmt
      - uses: mamba-org/setup-micromamba@d7c9bd84e824b79d2af72a2d4196c7f4300d3476 # v3.0.0
      - run: tests/install-dependencies --linters
      - run: .ci/lint
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    env:
      CARGO_INCREMENTAL: 0
    steps:
      - uses: actions/checkout@de0fac2e4500dabe0009e67214ff5f5447ce83dd # v6.0.2
        with:
          persist-credentials: false
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --component clippy
      # The wrapper runs clippy and rustdoc.
      - run: tests/run --config "build.rustc-workspace-wrapper='.ci/rustc-wrapper'"
      - run: .github/lint-client-scripts --config "build.rustc-workspace-wrapper='.ci/rustc-wrapper'"
      # Only debug builds contain the fixtures, so production code must compile without them.
      - run: cargo check --locked --config profile.dev.debug-assertions=false
