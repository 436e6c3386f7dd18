"""Runs in the lab: vLLM's real renderer processes a red and then a blue image with one `uuid`, for two API keys.

It prints whether the second key has got the first one's image, with and without yrnode's plug-in.
"""

import asyncio
import base64
import importlib
import importlib.util
import io
import json
import sys
from pathlib import Path

import transformers
from PIL import Image

from yrnode.injected.middleware import key_caches
from yrnode.injected.middleware.cache_salts import derive_salt

SIZE, PATCH = 28, 14


def write_model(text_model, directory):
    """Write the smallest LLaVA around the lab's tokenizer. The renderer needs no weights."""
    tokenizer = transformers.AutoTokenizer.from_pretrained(text_model)
    tokenizer.add_special_tokens({"additional_special_tokens": ["<image>"]})
    shape = {"hidden_size": 128, "intermediate_size": 128, "num_hidden_layers": 2, "num_attention_heads": 2}
    transformers.LlavaConfig(
        vision_config=transformers.CLIPVisionConfig(image_size=SIZE, patch_size=PATCH, **shape),
        text_config=transformers.LlamaConfig(vocab_size=512, architectures=["LlamaForCausalLM"], **shape),
        image_token_index=tokenizer.convert_tokens_to_ids("<image>"),
        architectures=["LlavaForConditionalGeneration"],
    ).save_pretrained(directory)
    images = transformers.CLIPImageProcessor(size={"shortest_edge": SIZE}, crop_size=SIZE)
    transformers.LlavaProcessor(
        images, tokenizer, patch_size=PATCH, vision_feature_select_strategy="default", num_additional_image_tokens=1
    ).save_pretrained(directory)


def create_renderer(model):
    from vllm.config import ModelConfig, VllmConfig
    from vllm.renderers import renderer_from_config

    return renderer_from_config(VllmConfig(model_config=ModelConfig(model, max_model_len=256, enforce_eager=True)))


async def render_chat(renderer, color, uuid, extras):
    from vllm.renderers import ChatParams

    data = io.BytesIO()
    Image.new("RGB", (SIZE, SIZE), color).save(data, "PNG")
    url = "data:image/png;base64," + base64.b64encode(data.getvalue()).decode()
    messages = [{"role": "user", "content": [{"type": "image_url", "image_url": {"url": url}, "uuid": uuid}]}]
    params = ChatParams(chat_template="{{ messages[0].content }}", chat_template_content_format="string")
    _, [rendered] = await renderer.render_chat_async([messages], params, prompt_extras=extras)
    return rendered


async def render_in_thread(renderer, color, uuid, extras):
    """Do as the routes for embeddings and scores do."""
    from vllm.utils.async_utils import make_async

    prompt = {
        "prompt_token_ids": renderer.tokenizer.encode("<image>"),
        "multi_modal_data": {"image": [Image.new("RGB", (SIZE, SIZE), color)]},
        "multi_modal_uuids": {"image": [uuid]},
    }
    return await make_async(renderer.process_for_engine, renderer._executor)(prompt | extras, 0.0)


async def render_features(_renderer, _color, uuid, extras):
    """Do as `/inference/v1/generate` does."""
    for name in key_caches.TOKENS_MODULES:
        if Path(importlib.util.find_spec("vllm").origin).parents[1].joinpath(name.replace(".", "/") + ".py").exists():
            return importlib.import_module(name).mm_input([1], {}, {"image": [uuid]}, {}, **extras)
    raise AssertionError("the route has moved")


async def find_sharing(renderer):
    """Return by route and means of identification whether another key, and the same one, get the first image."""
    found = {}
    for render in (render_chat, render_in_thread, render_features):
        for means in ("salt", "owner"):
            name = f"{render.__name__} by {means}"
            hashes = []
            for key, color in (("a", "red"), ("b", "blue"), ("a", "red")):
                key_caches._CALLER.set(key_caches.Caller(owner=key if means == "owner" else ""))
                extras = {"cache_salt": derive_salt(key, None)} if means == "salt" else {}
                hashes.append((await render(renderer, color, name, extras))["mm_hashes"])
            found[name] = [hashes[1] == hashes[0], hashes[2] == hashes[0]]
    return found


if __name__ == "__main__":
    write_model(*sys.argv[1:])
    control = asyncio.run(find_sharing(create_renderer(sys.argv[2])))
    key_caches.register()
    print(json.dumps([control, asyncio.run(find_sharing(create_renderer(sys.argv[2])))]))
