"""Train on one GPU with what users of torch and transformers commonly switch on."""

import torch
import torch.nn.functional as F
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainingArguments


def train_with_torch():
    layer = torch.nn.Linear(8, 8, device="cuda")
    optimizer = torch.optim.AdamW(layer.parameters(), lr=0.05, fused=True)
    scaler = torch.amp.GradScaler()
    batch = torch.randn(2, 2, 4, 8, device="cuda")
    losses = []
    for _ in range(10):
        with torch.autocast("cuda", torch.bfloat16):
            hidden = layer(batch)
            output = F.scaled_dot_product_attention(hidden, hidden, hidden, is_causal=True)
            loss = F.mse_loss(output, torch.ones_like(output))
        assert (output.dtype, loss.dtype) == (torch.bfloat16, torch.float32)
        optimizer.zero_grad()
        scaler.scale(loss).backward()
        scaler.step(optimizer)
        scaler.update()
        losses.append(loss.item())
    assert losses[-1] < losses[0] / 2, losses


def train_with_transformers():
    config = LlamaConfig(
        vocab_size=16,
        hidden_size=16,
        intermediate_size=32,
        num_hidden_layers=1,
        num_attention_heads=2,
    )
    tokens = torch.arange(3, 11)
    rows = [{"input_ids": tokens, "labels": tokens}] * 8

    def make_trainer(steps):
        arguments = TrainingArguments(
            "out", max_steps=steps, save_steps=10, learning_rate=0.03, bf16=True, report_to=[]
        )
        return Trainer(LlamaForCausalLM(config), arguments, train_dataset=rows)

    make_trainer(steps=10).train()
    trainer = make_trainer(steps=30)
    trainer.train(resume_from_checkpoint=True)
    assert trainer.model.device.type == "cuda"
    written = trainer.model.generate(tokens[None, :2].cuda(), max_new_tokens=6)
    assert written[0].tolist() == tokens.tolist()

    trainer.save_model("model")
    loaded = LlamaForCausalLM.from_pretrained("model", device_map="cuda")
    assert torch.equal(loaded.lm_head.weight, trainer.model.lm_head.weight)


if __name__ == "__main__":
    torch.manual_seed(0)
    train_with_torch()
    train_with_transformers()
    print("all have trained")
