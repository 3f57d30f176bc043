"""Workers and deployments: inspecting, draining and releasing them."""
