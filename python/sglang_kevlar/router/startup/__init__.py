"""What a frontend has to know of plain SGLang servers before it starts."""
