"""Results in llama.cpp and Ollama, converted by llama.cpp's own script."""

import copy
import json
import os
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import httpx
import pytest
import sentencepiece
import torch
from peft import AutoPeftModelForCausalLM
from transformers import AutoConfig, AutoModelForCausalLM, AutoTokenizer, GemmaTokenizer

import sentinel_market
from sentinel_market.network.testnet.process import HOST
from sentinel_market.train.data.tokenization.template_option import read_template_option
from sentinel_market.train.data.tokenizer import load_tokenizer
from sentinel_market.train.output.export import GGUF_FILE, MODELFILE, export_gguf, make_modelfile
from sentinel_market.utils.errors import ConfigError
from testbed.ports import find_free_port
from testbed.preparing import prepare_with
from testbed.servers import ROOT, run_server
from testbed.thinking import MODES, QUESTION, make_rows, make_tokenizer, read_template
from tests.support.own_tokenizers import HARD_TEXT, train_tokenizer

pytestmark = [pytest.mark.gguf, pytest.mark.soak, pytest.mark.timeout(900)]

EXAMPLE = ROOT / "examples" / "classification"
ROWS = [json.loads(line) for line in (EXAMPLE / "validation.jsonl").read_text().splitlines()]
SIZES = {
    "initializer_range": 0.1,
    "hidden_size": 64,
    "intermediate_size": 96,
    "num_attention_heads": 2,
    "num_key_value_heads": 1,
    "head_dim": 32,
}
GEMMA_TEMPLATE = (
    "{{ bos_token }}{% for message in messages %}<start_of_turn>{{ message.role | replace('assistant', 'model') }}\n"
    "{{ message.content }}<end_of_turn>\n{% endfor %}{% if add_generation_prompt %}<start_of_turn>model\n{% endif %}"
)


@pytest.fixture(autouse=True)
def in_a_new_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)


@contextmanager
def serve(command: Sequence[str], port: int, health: str, environment: Mapping[str, str]) -> Iterator[httpx.Client]:
    with httpx.Client(base_url=f"http://{HOST}:{port}", timeout=300, trust_env=False) as client:

        def is_ready() -> bool:
            try:
                return client.get(health).is_success
            except httpx.TransportError:
                return False

        with run_server(command, Path("server.log"), is_ready, stop_signal=2, env=os.environ | environment):
            yield client


@contextmanager
def run_llama_cpp(folder: Path, *more_flags: str) -> Iterator[httpx.Client]:
    port = find_free_port()
    flags = f"--host {HOST} --port {port} --threads 1 --ctx-size 512 --parallel 1 --jinja"
    command = ["llama-server", "--model", str(folder / GGUF_FILE), *flags.split(), *more_flags]
    with serve(command, port, "/health", {}) as client:
        yield client


@contextmanager
def run_ollama(folder: Path) -> Iterator[httpx.Client]:
    """Start Ollama, and create the model `tuned` from an export."""
    port = find_free_port()
    environment = {"OLLAMA_HOST": f"{HOST}:{port}", "HOME": str(Path.cwd()), "OLLAMA_NO_CLOUD": "1"}
    with serve(["ollama", "serve"], port, "/", environment) as client:
        create_in_ollama(client, folder)
        yield client


def create_in_ollama(client: httpx.Client, folder: Path) -> None:
    environment = os.environ | {"OLLAMA_HOST": str(client.base_url), "HOME": str(Path.cwd())}
    subprocess.run(["ollama", "create", "tuned", "-f", str(folder / MODELFILE)], env=environment, check=True)


def post(client: httpx.Client, path: str, **body: Any) -> Any:
    response = client.post(path, json=body)
    assert response.is_success, response.text
    return response.json()


def ask_ollama(client: httpx.Client, messages: list[dict[str, str]], **more: Any) -> Any:
    options = {"num_predict": 8, "num_thread": 1, "num_ctx": 512}
    return post(client, "/api/chat", model="tuned", messages=messages, stream=False, options=options, **more)


def test_the_classification_example_answers_alike_in_llama_cpp_and_ollama(capsys: pytest.CaptureFixture[str]) -> None:
    environment = os.environ | {"OUT": "out"}
    output = subprocess.run(EXAMPLE / "run.sh", env=environment, stdout=subprocess.PIPE, text=True, check=True).stdout
    samples = map(json.loads, Path("out/model/samples.jsonl").read_text().splitlines())
    answers_by_prompt = {sample["prompt"]: sample["after"] for sample in samples}
    ours = [answers_by_prompt[row["prompt"]] for row in ROWS]
    questions = [{"role": "user", "content": row["prompt"]} for row in ROWS]
    with run_llama_cpp(Path("out/gguf")) as client:
        replies = [
            post(client, "/v1/chat/completions", messages=[question], temperature=0, max_tokens=8)
            for question in questions
        ]
        in_llama_cpp = [reply["choices"][0]["message"]["content"] for reply in replies]
    with run_ollama(Path("out/gguf")) as client:
        in_ollama = [ask_ollama(client, [question])["message"]["content"] for question in questions]

    labels = [row["completion"] for row in ROWS]
    right, same_in_llama_cpp, same_in_ollama = (
        sum(one == other.strip() for one, other in zip(ours, answers, strict=True))
        for answers in (labels, in_llama_cpp, in_ollama)
    )
    with capsys.disabled():
        sys.stdout.write(f"\n{output}\nOf {len(ROWS)}: {right=}, {same_in_llama_cpp=}, {same_in_ollama=}\n")
    assert right >= 0.5 * len(ROWS)
    assert f"{100 * right / len(ROWS):.1f} % after" in output
    assert min(same_in_llama_cpp, same_in_ollama) >= 0.9 * len(ROWS)


def write_gemma_tokenizer(folder: Path) -> Any:
    """Write a SentencePiece model with the habits of Gemma's, and the tokenizer of transformers that follows it."""
    turns = ["<start_of_turn>", "<end_of_turn>"]
    folder.mkdir()
    with (folder / "tokenizer.model").open("wb") as file:
        sentencepiece.SentencePieceTrainer.train(
            sentence_iterator=(f"{row['system']} {row['prompt']}" for row in ROWS),
            model_writer=file,
            model_type="bpe",
            vocab_size=384,
            byte_fallback=True,
            add_dummy_prefix=False,
            normalization_rule_name="identity",
            remove_extra_whitespaces=False,
            user_defined_symbols=turns,
            **{f"{name}_id": index for index, name in enumerate(("pad", "eos", "bos", "unk"))},
            **{f"{name}_piece": f"<{name}>" for name in ("eos", "bos")},
            minloglevel=2,
        )
    return GemmaTokenizer.from_pretrained(
        folder, extra_special_tokens=turns, mask_token=None, chat_template=GEMMA_TEMPLATE, add_bos_token=True
    )


@pytest.mark.parametrize("family", ["gemma3_text", "qwen3"])
def test_a_tiny_model_gets_the_same_prompts_and_probabilities(family: str) -> None:
    base, result, export = Path("base").resolve(), Path("result"), Path("export")
    if family == "qwen3":  # The converter knows this tokenizer by its hash.
        tokenizer = AutoTokenizer.from_pretrained("HuggingFaceTB/SmolLM2-135M-Instruct")
    else:
        tokenizer = write_gemma_tokenizer(base)
    tokenizer.save_pretrained(base)
    ends = {"bos_token_id": tokenizer.bos_token_id, "eos_token_id": tokenizer.eos_token_id}
    config = AutoConfig.for_model(
        family, vocab_size=len(tokenizer), num_hidden_layers=6, query_pre_attn_scalar=32, **SIZES, **ends
    )
    torch.manual_seed(0)
    AutoModelForCausalLM.from_config(config).save_pretrained(base)
    sentinel_market.tune(base, ROWS, out=result, steps=4, batch_size=2, learning_rate=0.01)

    export_gguf(result, export, weight_type="f32")

    assert sorted(path.name for path in export.iterdir()) == [MODELFILE, GGUF_FILE]
    tokenizer, network = load_tokenizer(result), AutoPeftModelForCausalLM.from_pretrained(str(result))
    turns = [{"role": role, "content": row["prompt"]} for role, row in zip(["user", "assistant", "user"], ROWS)]  # noqa: B905
    chat = [{"role": "system", "content": "Be brief."}, *turns]
    tokens = tokenizer.apply_chat_template(chat, add_generation_prompt=True, return_dict=False)
    expected = network(torch.tensor([tokens])).logits[0, -1].log_softmax(dim=0).topk(5).values.tolist()
    with run_llama_cpp(export) as client:
        prompt = post(client, "/apply-template", messages=chat)["prompt"]
        assert post(client, "/tokenize", content=prompt, add_special=True)["tokens"] == tokens
        # The server fails on half a character, so a grammar chooses the token. It changes no probability.
        reply = post(client, "/completion", prompt=prompt, n_predict=1, n_probs=5, grammar='root ::= "a"')
        (first,) = reply["completion_probabilities"]
        assert [top["logprob"] for top in first["top_logprobs"]] == pytest.approx(expected, abs=0.03)
    with run_ollama(export) as client:
        rendered = ask_ollama(client, chat, _debug_render_only=True)["_debug_info"]["rendered_template"]
        assert tokenizer.encode(rendered) == tokens
        if family == "gemma3_text":  # Any GGUF file can render other templates, and this one loads fastest.
            check_templates_of_models_that_think(export, client)


def check_templates_of_models_that_think(export: Path, ollama: httpx.Client) -> None:
    """Check that llama.cpp and Ollama write the prompts that transformers writes with the template of a result."""
    turns = [QUESTION, {"role": "assistant", "content": "red"}, QUESTION]
    chats = [[QUESTION], turns, [{"role": "system", "content": "Other"}, *turns]]
    cases = [(*mode, "") for name, mode in MODES.items() if name != "qwen3.5 on by default"]
    for template, arguments, reasoning, option in (*cases, ("llama3_2", {}, "", ""), ("qwen3", {}, "", "fold-system")):
        tokenizer = copy.deepcopy(make_tokenizer(template))
        tokenizer.chat_template = read_template_option(option, tokenizer) or read_template(template)
        saved = prepare_with(make_rows(arguments, reasoning), tokenizer, max_seq_len=512, validation=0).saved_template
        tokenizer.chat_template = saved
        expected = [tokenizer.apply_chat_template(chat, add_generation_prompt=True, tokenize=False) for chat in chats]
        Path("chat_template.jinja").write_text(str(saved), encoding="utf-8")
        with run_llama_cpp(export, "--chat-template-file", "chat_template.jinja", "--no-warmup") as client:
            assert [post(client, "/apply-template", messages=chat)["prompt"] for chat in chats] == expected
        (export / MODELFILE).write_text(make_modelfile(tokenizer, chat=True), encoding="utf-8")
        create_in_ollama(ollama, export)
        replies = [ask_ollama(ollama, chat, _debug_render_only=True) for chat in chats]
        assert [reply["_debug_info"]["rendered_template"] for reply in replies] == expected


@pytest.mark.parametrize(
    ("kind", "family"),
    [
        ("gpt-2", "llama"),
        ("bytes", "llama"),
        ("llama-bpe", "gemma"),
        ("llama-bpe with a start token", "gemma3_text"),
        ("smollm", "phi3"),
        ("dbrx", "gpt2"),
        ("gpt-2", "qwen3"),
        ("qwen2", "qwen3"),
    ],
)
def test_a_model_with_its_own_tokenizer_gives_the_tokens_of_transformers(
    kind: str, family: str, caplog: pytest.LogCaptureFixture
) -> None:
    result, export = pretrain(train_tokenizer(kind), family, steps=40), Path("export")

    export_gguf(result, export, weight_type="f32")

    tokenizer, network = AutoTokenizer.from_pretrained(result), AutoModelForCausalLM.from_pretrained(result)
    with run_llama_cpp(export, "--cache-type-k", "f32", "--cache-type-v", "f32", "--flash-attn", "off") as client:
        for text in (HARD_TEXT, (ROOT / "CONTRIBUTING.md").read_text(), f"one{tokenizer.eos_token} two"):
            assert post(client, "/tokenize", content=text, add_special=True)["tokens"] == tokenizer.encode(text)
        for row in ROWS[:5]:
            prompt = tokenizer(row["prompt"][:20], return_tensors="pt")
            expected = network.generate(**prompt, max_new_tokens=16)[0, prompt.input_ids.shape[1] :].tolist()
            settings = {"n_predict": 16, "temperature": 0, "return_tokens": True}
            assert post(client, "/completion", prompt=row["prompt"][:20], **settings)["tokens"] == expected
    assert ("Ollama" in caplog.text) == (family != "llama")
    if family != "llama":
        return
    with run_ollama(export) as client:  # It shows only the number of a prompt's tokens.
        options = {"num_predict": 1, "num_thread": 1, "num_ctx": 512}
        text = f"{HARD_TEXT} {ROWS[0]['system']}"
        reply = post(client, "/api/generate", model="tuned", prompt=text, stream=False, options=options)
        assert reply["prompt_eval_count"] == len(tokenizer.encode(text))


def test_a_tokenizer_that_llama_cpp_would_misread_is_refused() -> None:
    result = pretrain(train_tokenizer("byte fallback"), "llama", steps=1)

    with pytest.raises(ConfigError, match="add_prefix_space=False"):
        export_gguf(result, Path("export"))

    assert not list(Path().glob("export/*"))


def pretrain(tokenizer: Any, family: str, *, steps: int) -> Path:
    tokenizer.save_pretrained("base")
    sizes = {"hidden_size": 64, "intermediate_size": 96, "num_attention_heads": 2, "num_key_value_heads": 2}
    config = {"model_type": family, "vocab_size": len(tokenizer), "num_hidden_layers": 2, "head_dim": 32, **sizes}
    config |= {"max_position_embeddings": 4096, "query_pre_attn_scalar": 32}
    if family == "gemma3_text":  # llama.cpp needs a layer with global attention, which is every sixth.
        config["num_hidden_layers"] = 6
    Path("base/config.json").write_text(json.dumps(config))
    texts = [{"text": f"{row['prompt']} {row['system']}"} for row in ROWS]
    recipe = {"steps": steps, "seq_len": 64, "batch_size": 4, "learning_rate": 0.005, "validation": 0}
    return sentinel_market.tune("base", texts, out="result", **recipe).folder
