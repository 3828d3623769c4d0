"""A WASI 0.3 component that streams the body of each request back."""

import wit_world
from componentize_py_types import Ok
from wit_world import exports
from wit_world.imports.wasi_http_types import Fields, Request, Response


class Handler(exports.Handler):  # type: ignore[misc]  # The base class is generated.
    async def handle(self, request: Request) -> Response:
        _, result = wit_world.result_unit_wasi_http_types_error_code_future(lambda: Ok(None))
        content, trailers = Request.consume_body(request, result)
        response, _ = Response.new(Fields(), content, trailers)
        return response
