name: Set up the test environment
description: Install what scripts/setup needs. Needs root in a Debian container.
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
    # For the tests of the router without SGLang.
    - uses: actions/setup-python@v6
      with:
        python-version: |
          3.14
          3.15
    # `scripts/setup --system` installs Kubernetes from conda-forge with it.
    - uses: mamba-org/setup-micromamba@v2
      with:
        init-shell: none
