"""The web application: `uvicorn service.web:app`. Its routes have no authentication."""

from fastapi import FastAPI

from service import customer_sync, many_items, model_api, webhooks

app = FastAPI()
app.include_router(customer_sync.router)
app.include_router(many_items.router)
app.include_router(model_api.router)
app.include_router(webhooks.router)
