"""Getting started: project templates, the adoption of an existing project, and the tutorial."""
