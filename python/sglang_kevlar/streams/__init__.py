"""Resumable streams, which outlive their connection and their frontend, and several frontends on one port."""
