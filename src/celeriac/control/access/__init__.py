"""What a user may see, and the audit log of what users have done."""
