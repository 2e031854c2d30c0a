"""List all requests that the membership takes, by whether they change its state."""

from __future__ import annotations

from runtime.control.membership import messages, reservation_messages, temporary_role_messages

MembershipQuery = (
    messages.GetDesiredState
    | messages.GetUpdate
    | messages.ResolveActor
    | messages.GetServerUrls
    | messages.GetExitCause
    | messages.ListActors
    | messages.GetMembershipStatus
    | messages.GetRoleStates
    | messages.GetProgram
    | messages.WaitForRemoval
    | temporary_role_messages.DescribeRole
    | temporary_role_messages.FindRole
    | temporary_role_messages.ListTemporaryRoles
    | reservation_messages.DescribeReservation
    | reservation_messages.FindReservation
    | reservation_messages.ListReservations
    | reservation_messages.WaitForReservation
    | reservation_messages.ListHosts
    | messages.WaitForDrivers
    | messages.WaitForDrain
    | messages.WaitForStop
    | messages.WaitForEnd
)
"""The requests that change nothing."""

MembershipChange = (
    messages.BeginJob
    | messages.RegisterAgent
    | messages.ReportNewMaster
    | messages.ReportHostLeaving
    | messages.ReportHostGone
    | messages.OfferPort
    | messages.ReportServerState
    | messages.ReportExit
    | messages.ReportHang
    | messages.FailHungJob
    | messages.AttachProgram
    | messages.JoinJob
    | messages.LeaveJob
    | messages.ReportFinished
    | messages.ReportHandover
    | messages.ReportReturned
    | messages.ReportEndWait
    | messages.ReportAwaitedReaders
    | messages.ReportDrained
    | messages.ReportServing
    | messages.AddRoles
    | temporary_role_messages.AddTemporaryRole
    | temporary_role_messages.AdmitRole
    | temporary_role_messages.KillWorkers
    | temporary_role_messages.ReleaseNeeds
    | messages.RemoveRole
    | messages.RestartRoles
    | messages.HoldJob
    | messages.ReportChecking
    | messages.StopJob
    | messages.KillJob
    | reservation_messages.AddReservation
    | reservation_messages.OfferAmounts
    | reservation_messages.ReleaseReservation
)
"""The requests that become log entries."""

MembershipRequest = MembershipQuery | MembershipChange
