# Builds and tests what a tag vX.Y.Z releases. It publishes only what the repository's variables ask for, and nothing
# when it is started by hand: see "Release" in CONTRIBUTING.md.
name: Release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: release-${{ github.ref }}

env:
  # A test that would skip fails instead.
  KEVLAR_REQUIRE_TOOLS: "1"

jobs:
  version:
    name: Check the tag
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    outputs:
      version: ${{ steps.version.outputs.version }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - id: version
        run: |
          version=$(scripts/project_version.py)
          if [ "$GITHUB_REF_TYPE" = tag ] && [ "$GITHUB_REF_NAME" != "v$version" ]; then
            echo "::error::The tag is $GITHUB_REF_NAME, but the version is $version. See scripts/project_version.py --set"
            exit 1
          fi
          echo "version=$version" >>"$GITHUB_OUTPUT"

  tests:
    needs: version
    uses: ./.github/workflows/test.yml

  wheel:
    name: Build and test the wheel
    needs: version
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    container:
      image: buildpack-deps:bookworm
      # As in test.yml.
      options: --privileged --init --shm-size 8g
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: ./.github/actions/setup
      - name: Build
        run: |
          python3 -m venv "$RUNNER_TEMP/build"
          "$RUNNER_TEMP/build/bin/pip" install --quiet build twine
          "$RUNNER_TEMP/build/bin/python" -m build --outdir dist
          "$RUNNER_TEMP/build/bin/twine" check --strict dist/*
      - name: Test
        run: |
          KEVLAR_WHEEL=$(realpath dist/*.whl) ./scripts/test \
            test/install/test_without_engine.py test/install/test_router_alone.py test/install/test_serving.py
      - uses: actions/upload-artifact@v4
        with:
          name: wheel
          path: dist
          if-no-files-found: error

  images:
    name: Build and test the ${{ matrix.kind }} image
    needs: version
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        include:
          - { kind: router, tests: test/image/test_router_image.py }
          - { kind: cpu, tests: test/image/test_image.py }
    container:
      image: buildpack-deps:bookworm
      # As in test.yml. The volume is for buildah, which cannot mount overlays on an overlay.
      options: --privileged --init --shm-size 8g --volume /var/lib/containers
    env:
      BUILDER: buildah
      BUILDAH_ISOLATION: chroot
      KIND: ${{ matrix.kind }}
      TESTS: ${{ matrix.tests }}
      IMAGE: localhost/sglang-kevlar:${{ needs.version.outputs.version }}-${{ matrix.kind }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: ./.github/actions/setup
      - run: apt-get install -y --no-install-recommends buildah
      - name: Build
        run: '"docker/build_$KIND.sh"'
      - name: Test
        run: KEVLAR_IMAGE=$IMAGE KEVLAR_ROUTER_IMAGE=$IMAGE ./scripts/test -m slow "$TESTS"
      - name: Save the tested image, and its tags
        run: |
          mkdir -p "images/$KIND"
          buildah push --quiet "$IMAGE" "docker-archive:images/$KIND/image.tar:$IMAGE"
          buildah images --format '{{.Name}}:{{.Tag}}' | sed -n "s|^${IMAGE%:*}:||p" >"images/$KIND/tags"
      - uses: actions/upload-artifact@v4
        with:
          name: image-${{ matrix.kind }}
          path: images
          if-no-files-found: error
          retention-days: 7

  # These images are too large to pass to another job, so this one runs after all tests, and publishes them itself.
  gpu-images:
    name: Build the GPU images
    needs: [version, tests, wheel, images]
    runs-on: ${{ vars.GPU_IMAGE_RUNNER || 'ubuntu-24.04' }}
    timeout-minutes: 120
    env:
      VERSION: ${{ needs.version.outputs.version }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Free disk space for SGLang's image
        if: runner.environment == 'github-hosted'
        run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet /usr/local/.ghcup /opt/hostedtoolcache
      # The build checks every seam and patch against the image's SGLang. No step here has a GPU.
      - name: Build and test
        run: |
          sglang=$(sed -n 's/^ARG UPSTREAM=//p' docker/Dockerfile)
          tag=$VERSION-sglang${sglang%.*}
          docker build -f docker/Dockerfile --build-arg "KEVLAR_VERSION=$VERSION" -t "sglang-kevlar:$tag" .
          docker build -f docker/Dockerfile --build-arg "KEVLAR_VERSION=$VERSION" -t "sglang-kevlar:$tag-drop-in" --target drop-in .
          for each in "$tag" "$tag-drop-in"; do
            docker run --rm -e SGLANG_KEVLAR_REPLACE=1 "sglang-kevlar:$each" python3 -m sglang.launch_server --version |
              grep -F "sglang-kevlar $VERSION (sglang $sglang"
          done
          echo "TAG=$tag" >>"$GITHUB_ENV"
      - name: Publish
        if: github.event_name == 'push' && vars.IMAGE_REPOSITORY != ''
        env:
          REPOSITORY: ${{ vars.IMAGE_REPOSITORY }}
          REGISTRY_USER: ${{ secrets.REGISTRY_USER }}
          REGISTRY_PASSWORD: ${{ secrets.REGISTRY_PASSWORD }}
        run: |
          export DOCKER_CONFIG=$RUNNER_TEMP/docker
          printenv REGISTRY_PASSWORD | docker login --username "$REGISTRY_USER" --password-stdin "${REPOSITORY%%/*}"
          for each in "$TAG" "$TAG-drop-in"; do
            docker tag "sglang-kevlar:$each" "$REPOSITORY:$each"
            docker push "$REPOSITORY:$each"
          done

  publish-images:
    name: Publish the CPU and router images
    if: github.event_name == 'push' && vars.IMAGE_REPOSITORY != ''
    needs: gpu-images
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/download-artifact@v5
        with:
          pattern: image-*
          merge-multiple: true
          path: images
      - name: Publish
        env:
          REPOSITORY: ${{ vars.IMAGE_REPOSITORY }}
          REGISTRY_USER: ${{ secrets.REGISTRY_USER }}
          REGISTRY_PASSWORD: ${{ secrets.REGISTRY_PASSWORD }}
        run: |
          export REGISTRY_AUTH_FILE=$RUNNER_TEMP/auth.json
          printenv REGISTRY_PASSWORD | skopeo login --username "$REGISTRY_USER" --password-stdin "${REPOSITORY%%/*}"
          for folder in images/*; do
            while read -r tag; do
              skopeo copy "docker-archive:$folder/image.tar" "docker://$REPOSITORY:$tag"
            done <"$folder/tags"
          done

  publish-wheel:
    name: Publish the wheel
    if: github.event_name == 'push' && vars.PUBLISH_TO_PYPI == 'true'
    needs: gpu-images
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    environment: pypi
    permissions:
      id-token: write # for PyPI's trusted publishing
    steps:
      - uses: actions/download-artifact@v5
        with:
          name: wheel
          path: dist
      - uses: pypa/gh-action-pypi-publish@release/v1
