"""Prints the .pth line that install-engine writes."""

from sglang_kevlar.install_engine import torchvision_hook

print(torchvision_hook.LINE, end="")
