"""The OpenAPI description of the JSON API, generated from the route table."""

import re
from collections.abc import Iterable
from typing import Any

import msgspec

from celeriac import __version__
from celeriac.console.page import ActionRoute, ConsoleSection, PageRoute

PATH = "/openapi.json"
_PATH_PARAMETER = re.compile(r"{(\w+)}")
_ERROR_SCHEMA = {
    "type": "object",
    "properties": {
        "error": {
            "type": "object",
            "properties": {
                "code": {"type": "string"},
                "message": {"type": "string"},
                "at": {"type": ["string", "null"]},
                "known": {"type": "array", "items": {"type": "string"}},
                "fix": {"type": ["string", "null"]},
            },
            "required": ["message"],
        }
    },
}
_ACTION_RESULT_SCHEMA = {
    "type": "object",
    "properties": {
        "said": {"type": "string"},
        "ok": {"type": "boolean", "description": "False if the action has done less than was asked for."},
        "repeated": {
            "type": "boolean",
            "description": "True if this is the reply to an earlier, equal request.",
        },
        "at": {"type": "string", "description": "The page that shows the outcome."},
        "data": {},
    },
}


def openapi_document(name: str, root: str, sections: Iterable[ConsoleSection]) -> dict[str, Any]:
    """Return the OpenAPI 3.1 document for the plan `name`, served under the path prefix `root`."""
    all_sections = list(sections)
    pages = [page for section in all_sections for page in section.pages]
    schemas, components = msgspec.json.schema_components(
        [page.data for page in pages], ref_template="#/components/schemas/{name}"
    )
    paths: dict[str, Any] = {
        page.path: {"get": _describe_get_operation(page, schema)}
        for page, schema in zip(pages, schemas, strict=True)
    }
    for section in all_sections:
        for action in section.actions:
            paths.setdefault(action.path, {})["post"] = _describe_post_operation(action)
    return {
        "openapi": "3.1.0",
        "info": {"title": f"Console of {name}", "version": __version__},
        "servers": [{"url": root or "/"}],
        "paths": paths,
        "components": {
            "schemas": {**components, "Error": _ERROR_SCHEMA, "Done": _ACTION_RESULT_SCHEMA},
            "securitySchemes": {
                "password": {"type": "http", "scheme": "basic"},
                "token": {"type": "http", "scheme": "bearer"},
            },
        },
        "security": [{"password": []}, {"token": []}],
    }


def _describe_get_operation(page: PageRoute, schema: dict[str, Any]) -> dict[str, Any]:
    query = [
        {"name": name, "in": "query", "description": text, "schema": {"type": "string"}}
        for name, text in page.query.items()
    ]
    return {
        "summary": page.summary,
        "operationId": f"read{_operation_id_suffix_from_path(page.path)}",
        "parameters": [*_path_parameter_specs(page.path), *query],
        "responses": _responses_by_status_code(schema),
    }


def _describe_post_operation(action: ActionRoute) -> dict[str, Any]:
    fields = {name: {"description": text} for name, text in action.fields.items()}
    fields["_once"] = {"description": "A unique text. Repeating a request that has one changes nothing."}
    body = {"content": {"application/json": {"schema": {"type": "object", "properties": fields}}}}
    return {
        "summary": action.summary,
        "description": f'Requires the "{action.permission}" permission.' if action.permission else "",
        "operationId": f"press{_operation_id_suffix_from_path(action.path)}",
        "parameters": _path_parameter_specs(action.path),
        "requestBody": body,
        "responses": _responses_by_status_code({"$ref": "#/components/schemas/Done"}),
    }


def _responses_by_status_code(schema: dict[str, Any]) -> dict[str, Any]:
    error_response = {
        "description": "The request is invalid, forbidden or not found.",
        "content": {"application/json": {"schema": {"$ref": "#/components/schemas/Error"}}},
    }
    return {
        "200": {"description": "Success.", "content": {"application/json": {"schema": schema}}},
        "4XX": error_response,
        "503": {
            "description": "The broker or a database is unavailable.",
            "content": error_response["content"],
        },
    }


def _path_parameter_specs(path: str) -> list[dict[str, Any]]:
    return [
        {"name": name, "in": "path", "required": True, "schema": {"type": "string"}}
        for name in _PATH_PARAMETER.findall(path)
    ]


def _operation_id_suffix_from_path(path: str) -> str:
    return "".join(f"_{word}" for word in re.findall(r"\w+", path)) or "_overview"
