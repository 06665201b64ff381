# Checks, builds and publishes the release that a tag names. Started by hand, it publishes
# nothing. This workflow has been checked with actionlint, but has not run on GitHub.
name: release

on:
  workflow_dispatch:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  checks:
    uses: ./.github/workflows/checks.yml

  # Nothing waits for these. They have passed before the tag was made, and several need
  # more of their machine than a hosted runner is known to allow.
  release-checks:
    uses: ./.github/workflows/checks.yml
    with:
      stages: release

  source:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - run: .ci/build-release
        env:
          TAG: ${{ github.ref_type == 'tag' && github.ref_name || '' }}
      - uses: actions/upload-artifact@v7
        with:
          name: dist-source
          # All compiled wheels come from the next jobs.
          path: |
            dist/*.tar.gz
            dist/*-none-any.whl
          if-no-files-found: error

  # Tests each wheel on its own platform; see [tool.cibuildwheel] in pyproject.toml.
  manylinux:
    strategy:
      fail-fast: false
      matrix:
        os: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.os }}
    # The package has run on arm64 only in an emulator.
    continue-on-error: ${{ matrix.os == 'ubuntu-24.04-arm' }}
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: pypa/cibuildwheel@v4.4.0
        env:
          CIBW_SKIP: "*-musllinux_*"
      - uses: actions/upload-artifact@v7
        with:
          name: dist-${{ matrix.os }}
          path: wheelhouse/*.whl
          if-no-files-found: error

  publish:
    if: github.event_name == 'push'
    needs: [checks, source, manylinux]
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    environment: pypi
    permissions:
      id-token: write # For PyPI's trusted publishing.
    steps:
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with:
          pattern: dist-*
          merge-multiple: true
          path: dist
      - uses: pypa/gh-action-pypi-publish@v1.14.2

  # For musl and macOS. An Intel Mac gets none, because cryptography has none for it.
  further-wheels:
    strategy:
      fail-fast: false
      matrix:
        os: [ubuntu-24.04, ubuntu-24.04-arm, macos-15]
    runs-on: ${{ matrix.os }}
    continue-on-error: true
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: pypa/cibuildwheel@v4.4.0
        env:
          CIBW_SKIP: "*-manylinux_*"
      - uses: actions/upload-artifact@v7
        with:
          name: further-${{ matrix.os }}
          path: wheelhouse/*.whl
          if-no-files-found: error

  # Adds the wheels that have passed their tests to the release.
  publish-further:
    needs: [publish, further-wheels]
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    environment: pypi
    permissions:
      id-token: write
    steps:
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with:
          pattern: further-*
          merge-multiple: true
          path: dist
      - if: hashFiles('dist/*.whl') != ''
        uses: pypa/gh-action-pypi-publish@v1.14.2
