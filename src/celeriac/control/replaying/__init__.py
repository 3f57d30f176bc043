"""What has happened since a task became a dead letter, which an operator needs to know before replaying it."""
