name: Set up the test environment
description: Install SGLang for the CPU and the test tools. Needs a checkout, and root in a Debian container.
runs:
  using: composite
  steps:
    - name: Install Python
      shell: bash
      run: |
        apt-get update
        apt-get install -y --no-install-recommends python3 python3-venv
        # Tests run git, and the checkout belongs to the runner's user.
        git config --global --add safe.directory "$GITHUB_WORKSPACE"
    # scripts/setup installs the Kubernetes API server from conda-forge when micromamba is on PATH.
    - uses: mamba-org/setup-micromamba@v2
      with:
        init-shell: none
    - name: Install SGLang and the test tools
      shell: bash
      run: ./scripts/setup --dev
