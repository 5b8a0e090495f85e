"""A client's custom logit processor, which raises for the requests that ask for it."""

from sglang.srt.sampling.custom_logit_processor import CustomLogitProcessor


class Raises(CustomLogitProcessor):
    def __call__(self, logits, custom_param_list=None):
        if any(parameters["raises"] for parameters in custom_param_list):
            raise RuntimeError("this processor does not work")
        return logits
