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
    - uses: actions/checkout@de0fac2e4500dabe0009e67214ff5f5447ce83dd  # v6.0.2
      with:
        persist-credentials: false
    - run: make release-check chart wheel

  ci:
    needs: check
    uses: ./.github/workflows/ci.yml

  full:
    needs: check
    uses: ./.github/workflows/nightly.yml

  # The scanner runs in a job that cannot sign or publish.
  scan:
    needs: check
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
    - uses: actions/checkout@de0fac2e4500dabe0009e67214ff5f5447ce83dd  # v6.0.2
      with:
        persist-credentials: false
    - uses: docker/setup-buildx-action@4d04d5d9486b7bd6fa91e7baf45bbb4f8b9deedd  # v4.0.0
    - uses: anchore/scan-action/download-grype@v6
    - run: make scan-image

  # Any job with `id-token: write` can sign as this workflow, so its actions are pinned by commit. A tag can be moved.
  image-and-chart:
    needs: [ci, full, scan]
    runs-on: ubuntu-24.04
    timeout-minutes: 300  # The data path for arm64 is compiled under emulation.
    permissions:
      contents: read
      packages: write
      id-token: write  # The image and the chart are signed with the identity of this workflow.
    steps:
    - uses: actions/checkout@de0fac2e4500dabe0009e67214ff5f5447ce83dd  # v6.0.2
      with:
        persist-credentials: false
    - uses: docker/setup-qemu-action@ce360397dd3f832beb865e1373c09c0e9f86d70a  # v4.0.0
      with:
        platforms: arm64
    - uses: docker/setup-buildx-action@4d04d5d9486b7bd6fa91e7baf45bbb4f8b9deedd  # v4.0.0
    - uses: docker/login-action@b45d80f862d83dbcd57f89517bcf500b2ab88fb2  # v4.0.0
      with:
        registry: ${{ vars.REGISTRY_HOST }}
        username: ${{ vars.REGISTRY_USER || github.actor }}
        password: ${{ secrets.REGISTRY_PASSWORD || github.token }}
    - uses: sigstore/cosign-installer@cad07c2e89fa2edd6e2d7bab4c1aa38e53f76003  # v4.1.1
    - run: make publish-image publish-chart

  wheel:
    needs: image-and-chart
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    permissions:
      contents: write
      id-token: write  # So is the wheel.
    steps:
    - uses: actions/checkout@de0fac2e4500dabe0009e67214ff5f5447ce83dd  # v6.0.2
      with:
        persist-credentials: false
    - uses: sigstore/cosign-installer@cad07c2e89fa2edd6e2d7bab4c1aa38e53f76003  # v4.1.1
    - run: make setup
    - run: make publish-wheel
      env:
        GH_TOKEN: ${{ github.token }}

  site:
    needs: image-and-chart
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
    - uses: actions/checkout@de0fac2e4500dabe0009e67214ff5f5447ce83dd  # v6.0.2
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
      uses: actions/deploy-pages@d6db90164ac5ed86f2b6aed7e0febac5b3c0c03e  # v4.0.5
