"""Ring mode adapters for the Trainers of transformers and Lightning."""
