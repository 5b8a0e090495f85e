"""--siblings: identical servers lend each other their replicas. README.md has the design."""
