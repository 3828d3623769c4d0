"""Lists and calls every tool of `orca mcp` with the protocol's own client."""

import asyncio
import sys

from mcp import Client, StdioServerParameters


async def check(orca: str, contexts: str, service: str, path: str) -> None:
    server = StdioServerParameters(command=orca, args=["mcp"], env={"ORCA_CONTEXT": contexts})
    # The first mode probes for a later revision of the protocol before it initializes.
    for mode in ["auto", "legacy"]:
        async with Client(server, mode=mode) as client:
            tools = (await client.list_tools()).tools
            assert len(tools) == 7, tools

            for tool in tools:
                assert tool.annotations.read_only_hint, tool
                arguments = {"path": path} if tool.name == "plan" else {"service": service}
                result = await client.call_tool(tool.name, arguments)
                assert not result.is_error and result.content[0].text, (tool.name, result)
                print(f"--- {mode}: {tool.name}\n{result.content[0].text}")

            result = await client.call_tool("why", {"service": "absent"})
            assert result.is_error and "no service" in result.content[0].text, result


if __name__ == "__main__":
    asyncio.run(check(*sys.argv[1:]))
