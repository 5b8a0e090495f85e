"""What a frontend must know about external workers before it starts."""
