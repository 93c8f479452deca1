"""What only train.py needs: compiling, rules for fine-tuning, runs of earlier versions."""
