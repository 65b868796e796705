# The jobs of sidekiq_scenarios.py. Each job appends its result to a list.
require "sidekiq"

Sidekiq.options[:poll_interval_average] = 0.2

class Record
  include Sidekiq::Worker

  def perform(list, value)
    Sidekiq.redis { |redis| redis.rpush(list, value) }
  end
end

class RecordTime
  include Sidekiq::Worker

  def perform(list)
    Sidekiq.redis { |redis| redis.rpush(list, Time.now.to_f) }
  end
end

class FailOnce
  include Sidekiq::Worker
  sidekiq_retry_in { 1 }

  def perform(list)
    attempt = Sidekiq.redis { |redis| redis.incr("#{list}:attempts") }
    raise "the first attempt fails" if attempt == 1

    Sidekiq.redis { |redis| redis.rpush(list, attempt) }
  end
end
