"""Imports SGLang in a fork of the process with the libraries, then serves fork requests on its standard output."""

import warm

if __name__ == "__main__":
    warm.become_origin()
