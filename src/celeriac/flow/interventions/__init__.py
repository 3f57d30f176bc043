"""What operators change while workers are running: pauses, overridden limits and revocations."""
