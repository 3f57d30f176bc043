"""Validation rules for a plan, with one module per subject.

Each module's `validate_*` function receives a plan whose types are valid and adds any problems to the report.
It does not modify the plan or raise.
"""
