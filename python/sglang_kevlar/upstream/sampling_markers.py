"""What `sampling_guard` and its kernels have in common."""

#: the marker that replaces the token of a request whose tokens were all masked
IMPOSSIBLE = -1
#: The marker for a NaN or infinite logit. Masks and biases preserve such a value in every token that they allow, so the
#: cause lies in the model's raw logits: in the request's embeddings or adapter, or in corrupt KV.
NON_FINITE = -2
#: A row is invalid unless its largest logit is below this in absolute value. SGLANG_SANITIZE_NAN_LOGITS=1 replaces
#: non-finite logits with 1e30.
MAX_ABS_LOGIT = 5e29
