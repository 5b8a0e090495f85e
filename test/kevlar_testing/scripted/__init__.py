"""SGLang's real HTTP server, chat templates and parsers, with a scripted model in place of the scheduler.

It shows how the APIs of model families behave that are too large for a test machine. The templates are real. The
tokenizer is SmolLM2's with each family's markers, and what the model writes follows `families`: no real model runs.
"""
