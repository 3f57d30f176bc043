"""The tutorial's steps, with one module per subject and one function per step.

Each step explains what will happen, waits for the user, performs the action and counts the results.
"""
