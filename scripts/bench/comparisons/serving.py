"""`serve` against llama-server, over HTTP."""

import contextlib
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from peers import BINARY

from . import llama_cpp
from .server import HOST, Command, Server, serving
from .timing import OURS, Sides
from .workspace import ON_CPU, Failure, Workspace, seconds

TOKENS = 64
SHORT_PROMPT_TOKENS = 16
# Greedy text of a small model soon repeats itself, and would then be easy to guess.
FREE_TEMPERATURE = 0.8


def commands(space: Workspace, prompt_tokens: int, clients: int = 1, with_drafts: bool = False) -> dict[str, Command]:
    context = prompt_tokens + 2 * TOKENS

    def ours(port: int) -> list[object]:
        return [BINARY, "serve", space.model, "--address", f"{HOST}:{port}", "--context", context, *ON_CPU]

    return {OURS: ours} | llama_cpp.modes(space, clients, context, with_drafts)


def on_running_servers(servers: dict[str, Command], prompt: str, measure: Callable[[Server], float]) -> Iterator[Sides]:
    """Each server is warmed up with `prompt`, and idles while it is another's turn."""
    with contextlib.ExitStack() as stack:
        running = {name: stack.enter_context(serving(command)) for name, command in servers.items()}
        for server in running.values():
            server.complete(prompt, 4, 0)
        yield {name: partial(measure, server) for name, server in running.items()}


def quoted_share(text: str, prompt: str) -> float:
    words = text.split()
    phrases = [" ".join(words[at:at + 4]) for at in range(len(words) - 3)]
    return sum(phrase in prompt for phrase in phrases) / max(1, len(phrases))


def stream(space: Workspace, prompt_tokens: int, is_quoting: bool) -> Iterator[Sides]:
    """Tokens per second of one stream, after its first token."""
    prompt = space.passage(prompt_tokens)
    if is_quoting:
        # The model goes on copying a text that has begun again.
        prompt += "\n\n" + space.tokenizer.decode(space.tokenizer.encode(prompt)[:SHORT_PROMPT_TOKENS])

    def measure(server: Server) -> float:
        completion = server.complete(prompt, TOKENS, 0 if is_quoting else FREE_TEMPERATURE)
        if (quoted_share(completion.text, prompt) > 0.5) != is_quoting:
            raise Failure(f"the model should {'' if is_quoting else 'not '}quote its prompt: {completion.text!r}")
        return (TOKENS - 1) / (completion.last_s - completion.first_s)

    yield from on_running_servers(commands(space, prompt_tokens, with_drafts=is_quoting), prompt, measure)


def clients(space: Workspace, count: int) -> Iterator[Sides]:
    """Generated tokens per second of simultaneous requests, from the first request to the last token."""
    def measure(server: Server) -> float:
        prompts = [space.passage(SHORT_PROMPT_TOKENS) for _ in range(count)]
        complete = partial(server.complete, tokens=TOKENS, temperature=FREE_TEMPERATURE)
        with ThreadPoolExecutor(count) as pool:
            return count * TOKENS / seconds(lambda: list(pool.map(complete, prompts)))

    servers = commands(space, SHORT_PROMPT_TOKENS, count)
    yield from on_running_servers(servers, space.passage(SHORT_PROMPT_TOKENS), measure)


def start(space: Workspace, prompt_tokens: int) -> Iterator[Sides]:
    """Seconds from the start of a server to its first token."""
    prompt = space.passage(prompt_tokens)

    def measure(command: Command) -> float:
        started = time.perf_counter()
        with serving(command) as server:
            return time.perf_counter() - started + server.complete(prompt, 2, 0).first_s

    yield {name: partial(measure, command) for name, command in commands(space, prompt_tokens).items()}


def memory(space: Workspace) -> Iterator[Sides]:
    """The peak memory of a server that has answered once."""
    prompt = space.passage(SHORT_PROMPT_TOKENS)

    def measure(command: Command) -> float:
        with serving(command) as server:
            server.complete(prompt, 8, 0)
            return server.peak_mib()

    yield {name: partial(measure, command) for name, command in commands(space, SHORT_PROMPT_TOKENS).items()}
