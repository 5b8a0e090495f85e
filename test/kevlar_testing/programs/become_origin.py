"""Imports SGLang in a fork of the process with the libraries, then serves fork requests on its standard output."""

from kevlar_testing import warm

if __name__ == "__main__":
    warm.become_origin()
