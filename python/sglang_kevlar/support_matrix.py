"""``python -m sglang_kevlar.support_matrix``: prints the support tables of SGLang's flags (`config.support_table`)."""

import sys

from sglang_kevlar.config.support_matrix import (
    BEGIN,
    END,
    OF_NODES,
    fields_of,
    help_text,
    in_document,
    in_use,
    known_fields,
    main,
    markdown,
    model_refusals,
    option,
    refusals,
    unknown,
    use,
)

__all__ = [
    "BEGIN",
    "END",
    "OF_NODES",
    "fields_of",
    "help_text",
    "in_document",
    "in_use",
    "known_fields",
    "main",
    "markdown",
    "model_refusals",
    "option",
    "refusals",
    "unknown",
    "use",
]

if __name__ == "__main__":
    raise SystemExit(main(sys.argv[1:]))
