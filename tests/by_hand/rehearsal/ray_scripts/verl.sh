# Run verl's GRPO with FSDP and vLLM, at the smallest sizes. The arguments override these options.
export TQ_NUM_THREADS=1
python3 -m verl.trainer.main_ppo \
    algorithm.adv_estimator=grpo \
    data.train_files=train.parquet \
    data.val_files=test.parquet \
    data.train_batch_size=4 \
    data.max_prompt_length=96 \
    data.max_response_length=8 \
    data.dataloader_num_workers=1 \
    actor_rollout_ref.model.path=model \
    actor_rollout_ref.model.use_remove_padding=False \
    +actor_rollout_ref.model.override_config.attn_implementation=eager \
    actor_rollout_ref.actor.ppo_mini_batch_size=4 \
    actor_rollout_ref.actor.use_dynamic_bsz=True \
    actor_rollout_ref.actor.use_kl_loss=True \
    actor_rollout_ref.ref.log_prob_use_dynamic_bsz=True \
    actor_rollout_ref.rollout.name=vllm \
    actor_rollout_ref.rollout.n=2 \
    actor_rollout_ref.rollout.tensor_model_parallel_size=1 \
    actor_rollout_ref.rollout.log_prob_use_dynamic_bsz=True \
    actor_rollout_ref.rollout.max_num_seqs=16 \
    actor_rollout_ref.rollout.max_num_batched_tokens=256 \
    actor_rollout_ref.rollout.checkpoint_engine.update_weights_bucket_megabytes=4 \
    actor_rollout_ref.rollout.agent.num_workers=1 \
    reward.num_workers=1 \
    reward.custom_reward_function.path=reward.py \
    transfer_queue.backend.SimpleStorage.num_data_storage_units=1 \
    trainer.n_gpus_per_node=1 \
    trainer.logger=console \
    trainer.default_local_dir=checkpoints \
    trainer.save_freq=2 \
    "$@"
