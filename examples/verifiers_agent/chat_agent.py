"""The agent: a plain client of an OpenAI-compatible endpoint, as a harness of verifiers."""

import httpx
import openai
from verifiers.v1.clients import ModelContext
from verifiers.v1.configs.harness import HarnessConfig
from verifiers.v1.harness import Harness
from verifiers.v1.runtimes import ProgramResult, Runtime
from verifiers.v1.task import TaskData
from verifiers.v1.trace import Trace

__all__ = ["ChatAgent"]  # verifiers looks for the harness here.

# All episodes share this. With httpx's default limit, only 100 could generate at once.
HTTP = httpx.AsyncClient(timeout=None, limits=httpx.Limits(max_connections=None))


class ChatAgent(Harness[HarnessConfig]):
    """Answers the conversation so far. verifiers launches it again for each turn of the game."""

    SUPPORTS_RESUME = True
    EXECUTES_CODE = False
    NEEDS_CONTAINER = False

    async def launch(
        self,
        ctx: ModelContext,
        trace: Trace,
        runtime: Runtime,
        endpoint: str,
        secret: str,
        mcp_urls: dict[str, str],
        data: TaskData,
    ) -> ProgramResult:
        _, prompt = self.resolve_prompt(data)
        if isinstance(prompt, str):
            messages = [{"role": "user", "content": prompt}]
        else:
            messages = [{"role": message.role, "content": message.content} for message in prompt]
        client = openai.AsyncOpenAI(base_url=endpoint, api_key=secret, http_client=HTTP)
        # The environment reads the reply from the proxy's record.
        await client.chat.completions.create(model=ctx.model, messages=messages)
        return ProgramResult(exit_code=0, stdout="", stderr="")
