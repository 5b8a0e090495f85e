"""``python -m sglang_kevlar.ctl``: inspect and maintain a running server from the command line.

Start with `__main__`. The package only calls the server's HTTP API, and needs neither SGLang nor torch.
"""
