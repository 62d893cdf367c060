# Builds the packages for a tag such as v0.3.0 and attaches them to a draft release. CONTRIBUTING.md has the procedure.
name: Release

on:
  push:
    tags: ["v[0-9]*"]

permissions:
  contents: read

jobs:
  version:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    steps:
      - uses: actions/checkout@v4
      - name: Check the tag against Cargo.toml and the changelog
        run: |
          version=$(sed -n 's/^version = "\(.*\)"$/\1/p' Cargo.toml)
          if [ "$GITHUB_REF_NAME" != "v$version" ]; then
            echo "::error::The tag is $GITHUB_REF_NAME, but Cargo.toml has version $version."
            exit 1
          fi
          if [[ $version != *-* ]] && ! grep -qxF "## $version" CHANGELOG.md; then
            echo "::error::CHANGELOG.md has no heading '## $version'. Remove '(unreleased)' from it."
            exit 1
          fi

  ci:
    needs: version
    uses: ./.github/workflows/ci.yml
    with:
      tier: --full

  packages:
    needs: version
    strategy:
      matrix:
        # These runners have an older C library than Debian 12, so the binary also runs in the container image.
        runner: [ubuntu-22.04, ubuntu-22.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
      - name: Install Rust
        run: |
          version=$(sed -n 's/^rust-version = "\(.*\)"$/\1/p' Cargo.toml)
          rustup toolchain install "$version" --profile minimal
          rustup default "$version"
      - run: cargo xtask dist
      - uses: actions/upload-artifact@v4
        with:
          name: packages-${{ matrix.runner }}
          path: |
            target/dist/*.tar.gz
            target/dist/*.deb
          if-no-files-found: error

  draft:
    needs: [ci, packages]
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v4
      - uses: actions/download-artifact@v4
        with:
          pattern: packages-*
          merge-multiple: true
          path: packages
      - name: Create the draft release
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          version=${GITHUB_REF_NAME#v}
          (cd packages && sha256sum -- * >../SHA256SUMS)
          awk -v version="${version%%-*}" '/^## / { keep = ($2 == version); next } keep' CHANGELOG.md >notes.md
          options=(--draft --verify-tag --title "Tenure $version" --notes-file notes.md)
          if [[ $version == *-* ]]; then options+=(--prerelease); fi
          gh release create "$GITHUB_REF_NAME" "${options[@]}" packages/* SHA256SUMS
