# The Sidekiq application. As a program, it is the producer. See applications.py for its environment.
require "sidekiq"

PAUSE_SECONDS = Float(ENV.fetch("PAUSE_SECONDS"))

def server_options
  return {url: ENV.fetch("SERVER_URL")} unless ENV.key?("SENTINELS")

  sentinels = ENV.fetch("SENTINELS").split(",").map do |address|
    host, port = address.split(":")
    {host: host, port: Integer(port)}
  end
  {url: "redis://mymaster", sentinels: sentinels}
end

Sidekiq.redis = server_options.merge(namespace: ENV["HASH_TAG"]).compact

def record(number)
  File.write(ENV.fetch("RECORD"), "#{number}\n", mode: "a")
end

class Job
  include Sidekiq::Worker

  def perform(number)
    sleep PAUSE_SECONDS
    record(number)
  end
end

def produce
  0.step do |number|
    queue = number.odd? ? ENV.fetch("HELD_QUEUE", "default") : "default"
    begin
      Job.set(queue: queue).perform_async(number)
    rescue => error
      warn "job #{number} was not acknowledged: #{error.inspect}"
    else
      record(number)
    end
    sleep PAUSE_SECONDS
  end
end

produce if $PROGRAM_NAME == __FILE__
