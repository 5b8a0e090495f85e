"""Stands in for torchaudio, which SGLang imports but only calls to resample."""
