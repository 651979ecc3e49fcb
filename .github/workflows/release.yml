# Test a tag vX.Y.Z, and publish its image, chart, wheel and site. See docs/development/releases.md.
name: Release

on:
  push:
    tags: ["v[0-9]+.[0-9]+.[0-9]+"]

permissions:
  contents: read

env:
  TAG: ${{ github.ref_name }}
  REGISTRY: ${{ vars.REGISTRY_HOST }}/${{ vars.REGISTRY_PATH || github.repository_owner }}

jobs:
  # Find mistakes in the tag and the settings before the tests take their time.
  check:
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
    - uses: actions/checkout@v6
      with:
        persist-credentials: false
    - run: make release-check chart wheel

  ci:
    needs: check
    uses: ./.github/workflows/ci.yml

  full:
    needs: check
    uses: ./.github/workflows/nightly.yml

  image-and-chart:
    needs: [ci, full]
    runs-on: ubuntu-24.04
    timeout-minutes: 300  # The data path for arm64 is compiled under emulation.
    permissions:
      contents: read
      packages: write
      id-token: write  # The image is signed with the identity of this workflow.
    steps:
    - uses: actions/checkout@v6
      with:
        persist-credentials: false
    - uses: docker/setup-qemu-action@v4
      with:
        platforms: arm64
    - uses: docker/setup-buildx-action@v4
    - uses: docker/login-action@v4
      with:
        registry: ${{ vars.REGISTRY_HOST }}
        username: ${{ vars.REGISTRY_USER || github.actor }}
        password: ${{ secrets.REGISTRY_PASSWORD || github.token }}
    - uses: anchore/scan-action/download-grype@v6
    - uses: sigstore/cosign-installer@v3
    - run: make scan-image
    - run: make publish-image publish-chart

  wheel:
    needs: image-and-chart
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    permissions:
      contents: write
    steps:
    - uses: actions/checkout@v6
      with:
        persist-credentials: false
    - run: make setup
    - run: make publish-wheel
      env:
        GH_TOKEN: ${{ github.token }}

  site:
    needs: image-and-chart
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
    - uses: actions/checkout@v6
      with:
        persist-credentials: false
    - run: make site
    - uses: actions/upload-pages-artifact@v4
      with:
        path: build/site

  pages:
    needs: site
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    permissions:
      pages: write
      id-token: write
    environment:
      name: github-pages
      url: ${{ steps.deployment.outputs.page_url }}
    steps:
    - id: deployment
      uses: actions/deploy-pages@v4
