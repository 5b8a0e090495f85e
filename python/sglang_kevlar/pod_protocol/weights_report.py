"""How a server of SGLang-Kevlar names its weights to a router, which then needs no probe to compare them."""

#: The member of ``/model_info`` that has the id of the weights' files (`core.weights_name`). It is empty if the files
#: do not determine the weights, as after an update from tensors.
WEIGHTS_ID_FIELD = "kevlar_weights_id"
